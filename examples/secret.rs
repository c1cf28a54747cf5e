//! Generates a cluster secret, or derives a client credential from one. See docs/security.md.
//!
//! ```sh
//! cargo run --example secret                          # a new secret
//! cargo run --example secret -- read cluster.secret   # a read-only credential
//! ```
//!
//! The access levels are `read`, `write` and `administer`.

use anyhow::bail;
use sixbells::{Rights, Secret};

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (rights, file) = match &arguments[..] {
        [] => {
            println!("{}", Secret::generate().to_text());
            return Ok(());
        }
        [rights, file] => (rights.as_str(), file),
        _ => bail!("usage: secret [read|write|administer FILE]"),
    };

    let rights = match rights {
        "read" => Rights::Read,
        "write" => Rights::Write,
        "administer" => Rights::Administer,
        other => bail!("unknown access level {other}: expected read, write or administer"),
    };
    println!("{}", Secret::from_file(file)?.credential(rights)?);
    Ok(())
}
