//! The command `sixbells`: says what is wrong with a cluster, and changes it.
//!
//! Owns the command line. `show` has the tables. Everything else is [`sixbells::AdminClient`]'s, so a program can do the same.
//!
//! Exit codes: 0 done, or nothing is wrong; 1 something is wrong; 2 bad arguments; 3 it was not done, or no member answers;
//! 130 Ctrl-C, while the members were changed.

mod show;

use std::{
    io::{IsTerminal, Write},
    path::PathBuf,
    process::ExitCode,
    time::Duration,
};

use clap::{Args, CommandFactory, Parser, Subcommand};
use serde::Serialize;
use sixbells::{AdminClient, StartError, Why, storage::Backup};

/// Says what is wrong with a sixbells cluster, and changes its members.
///
/// Exit codes: 0 done, or nothing is wrong; 1 something is wrong; 2 bad arguments; 3 not done, or no member answers;
/// 130 interrupted.
#[derive(Debug, Parser)]
#[command(name = "sixbells", version, verbatim_doc_comment)]
struct Cli {
    #[command(flatten)]
    cluster: Cluster,
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Args)]
struct Cluster {
    /// A member's address. One is enough; with more, the command works when that one is down.
    #[arg(
        long,
        global = true,
        value_name = "HOST:PORT",
        value_delimiter = ',',
        env = "SIXBELLS_AT",
        default_value = "127.0.0.1:7001"
    )]
    at: Vec<String>,
    /// The cluster's name. Needed only for members of the first releases.
    #[arg(
        long,
        global = true,
        value_name = "NAME",
        env = "SIXBELLS_CLUSTER",
        default_value = "",
        hide_default_value = true
    )]
    cluster: String,
    /// The file with the cluster's secret, or with a credential that may administer.
    #[cfg(feature = "tls")]
    #[arg(long, global = true, value_name = "FILE", env = "SIXBELLS_SECRET")]
    secret: Option<PathBuf>,
    /// Your certificate, its key, and the authority that signed those of the members.
    #[cfg(feature = "tls")]
    #[arg(long, global = true, num_args = 3, value_names = ["CERTIFICATE", "KEY", "AUTHORITY"], conflicts_with = "secret")]
    tls: Option<Vec<PathBuf>>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Say what is wrong, why, and what to do next. The likeliest cause is first.
    Why,
    /// Show all members.
    Status {
        /// Show them again every second, until Ctrl-C.
        #[arg(long)]
        watch: bool,
    },
    /// Show the way of one request through the cluster, and its slowest step.
    Trace {
        /// Its name, as errors and logs show it: 32 hexadecimal digits. Or the `traceparent` that it belonged to.
        request: String,
    },
    /// Show the members, or change them.
    Members {
        #[command(subcommand)]
        change: Option<Change>,
        /// Refuse the change unless these are the members, with and without a vote. Only in strong mode.
        #[arg(long, global = true, value_delimiter = ',', value_name = "IDS")]
        if_members: Option<Vec<u64>>,
    },
    /// Have the member at the first address take a snapshot.
    Snapshot,
    /// Write the cluster's state to a file on this machine.
    Backup {
        /// The file. An older one is replaced once the new one is whole.
        file: PathBuf,
    },
    /// Put a backup into an empty data directory. The cluster that starts there begins with it.
    ///
    /// Start all members on empty directories, with the same `peers`. One of them needs the backup. Members of the old cluster
    /// cannot join.
    Restore {
        /// The backup.
        file: PathBuf,
        /// The data directory of one of the new members.
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
    },
    /// List the writes that only this data directory has, in eventual mode. The node must not run.
    ///
    /// The others have gone on without them, so the clients that sent them have to be told. If the node was removed, start it once
    /// before: it hears what the others have, and stops.
    Unreplicated {
        /// The data directory.
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
    },
    /// Make a new secret, or a client's credential from one. It is printed.
    #[cfg(feature = "tls")]
    Secret {
        /// What the client may do. It needs `--secret`.
        #[arg(value_parser = ["read", "write", "administer"])]
        rights: Option<String>,
    },
    /// Print completions for a shell.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, Subcommand)]
enum Change {
    /// Add a node. Start it first, on an empty directory: in strong mode without `peers`, in eventual mode with all members in `peers`.
    Add {
        /// Its id. In strong mode, it must never have been used before.
        id: u64,
        /// Where the members reach it.
        #[arg(value_name = "HOST:PORT")]
        addr: String,
        /// Give it no vote. Without this, a reader gets one.
        #[arg(long)]
        reader: bool,
    },
    /// Remove a member for good. In strong mode, its id cannot be used again. In eventual mode, shut it down first.
    Remove {
        /// Its id.
        id: u64,
    },
    /// Replace a member whose disk is lost. Start the new node first, as for `add`.
    Replace {
        /// The id of the lost member.
        lost: u64,
        /// The id of the new one.
        id: u64,
        /// Where the members reach the new one.
        #[arg(value_name = "HOST:PORT")]
        addr: String,
    },
    /// In eventual mode: go on without members that are lost for good, although the others are too few to remove them.
    Recover {
        /// Their ids.
        #[arg(required = true, value_delimiter = ',')]
        lost: Vec<u64>,
    },
    /// Let another member lead.
    Transfer {
        /// Its id.
        to: u64,
    },
}

/// Something is wrong with the cluster.
const WRONG: u8 = 1;
/// As the parser of the command line says it.
const BAD_ARGUMENTS: u8 = 2;
/// The command could not do what it should.
const FAILED: u8 = 3;
/// As a shell says it of a program that Ctrl-C has ended.
const INTERRUPTED: u8 = 130;

/// How often a table is shown again.
const WATCH: Duration = Duration::from_secs(1);

fn main() -> ExitCode {
    let cli = Cli::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let done = runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(run(&cli)));
    match done {
        Ok(code) => ExitCode::from(code),
        // The program that read the output, such as `head`, has closed the pipe.
        Err(error) if is_broken_pipe(&error) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("sixbells: {}", show::harmless(&error.to_string()));
            let wrong = matches!(error.downcast_ref(), Some(StartError::Config(_)));
            ExitCode::from(if wrong { BAD_ARGUMENTS } else { FAILED })
        }
    }
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    let io = error.downcast_ref::<std::io::Error>();
    io.is_some_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe)
}

impl Cluster {
    fn connect(&self) -> anyhow::Result<AdminClient> {
        #[cfg(feature = "tls")]
        if let Some(tls) = self.encryption()? {
            return Ok(AdminClient::connect_tls(&self.at, &self.cluster, tls)?);
        }
        Ok(AdminClient::connect(&self.at, &self.cluster)?)
    }

    #[cfg(feature = "tls")]
    fn encryption(&self) -> anyhow::Result<Option<sixbells::Tls>> {
        if let Some(file) = &self.secret {
            let secret = sixbells::Secret::from_file(file)?;
            // From the cluster's secret, the credential is made here. Another file holds one already.
            let credential = secret.credential(sixbells::Rights::Administer);
            let secret = credential.map_or(Ok(secret), |credential| credential.parse())?;
            return Ok(Some(secret.into()));
        }
        let files = self.tls.as_deref().and_then(|files| files.first_chunk::<3>());
        Ok(files
            .map(|[certificate, key, authority]| sixbells::Tls::files(certificate, key, authority)))
    }
}

async fn run(cli: &Cli) -> anyhow::Result<u8> {
    match &cli.command {
        Command::Why => {
            let why = cli.cluster.connect()?.why().await?;
            cli.print(&why, || why.to_string())?;
            return Ok(if why.findings.is_empty() { 0 } else { WRONG });
        }
        Command::Status { watch: false } => return status(cli).await,
        Command::Status { watch: true } => watch(cli).await?,
        Command::Members { change: None, if_members: Some(_) } => {
            return Err(
                StartError::Config("--if-members needs a change, such as `remove`".into()).into()
            );
        }
        Command::Members { change: None, .. } => return status(cli).await,
        Command::Members { change: Some(change), if_members } => {
            let mut cluster = cli.cluster.connect()?;
            if let Some(members) = if_members {
                cluster = cluster.if_members(members.iter().copied());
            }
            tokio::select! {
                // First, so that Ctrl-C is heard before anything is sent.
                biased;
                stopped = tokio::signal::ctrl_c() => {
                    stopped?;
                    eprintln!(
                        "sixbells: interrupted; the leader may still carry the order out. `sixbells status` shows the members. To \
                         give the order again is harmless."
                    );
                    return Ok(INTERRUPTED);
                }
                done = carry_out(&cluster, change) => cli.done(&done?)?,
            }
        }
        Command::Trace { request } => {
            let trace = cli.cluster.connect()?.trace(request).await?;
            cli.print(&trace, || trace.to_string())?;
            return Ok(if trace.entry.is_some() { 0 } else { WRONG });
        }
        Command::Snapshot => {
            cli.cluster.connect()?.snapshot().await?;
            cli.done("the snapshot is on the disk")?;
        }
        Command::Backup { file } => {
            let progress = show::Progress::default();
            let told = |now, all| progress.tell(now, all);
            let backup = cli.cluster.connect()?.backup(file, told).await?;
            progress.end();
            cli.print(&backup, || format!("{}: {backup}\n", file.display()))?;
        }
        Command::Restore { file, data_dir } => {
            let backup = Backup::place(file, data_dir)?;
            cli.print(&backup, || {
                format!(
                    "{backup}\nStart all members of the new cluster on empty directories, this one in {}, with the same `peers`.\n",
                    data_dir.display()
                )
            })?;
        }
        Command::Unreplicated { data_dir } => {
            let writes = sixbells::unreplicated_writes(data_dir)?;
            let text = || {
                let lines = writes.iter().map(|write| format!("{write}\n")).collect::<String>();
                format!("{lines}{} writes are in this directory alone\n", writes.len())
            };
            cli.print(&writes, text)?;
            eprintln!(
                "after a `recover`, the list is complete only if this node has since reached the members that go on"
            );
        }
        #[cfg(feature = "tls")]
        Command::Secret { rights } => secret(cli, rights.as_deref())?,
        Command::Completions { shell } => {
            let mut text = Vec::new();
            clap_complete::generate(*shell, &mut Cli::command(), "sixbells", &mut text);
            std::io::stdout().write_all(&text)?;
        }
    }
    Ok(0)
}

#[cfg(feature = "tls")]
fn secret(cli: &Cli, rights: Option<&str>) -> anyhow::Result<()> {
    use anyhow::Context;
    use sixbells::{Rights, Secret};

    let rights = match rights {
        None => return Ok(writeln!(std::io::stdout(), "{}", Secret::generate().to_text())?),
        Some("read") => Rights::Read,
        Some("write") => Rights::Write,
        Some(_) => Rights::Administer,
    };
    let file = cli.cluster.secret.as_ref();
    let file = file.context("name the file with the cluster's secret: --secret FILE")?;
    let credential = Secret::from_file(file)?.credential(rights)?;
    Ok(writeln!(std::io::stdout(), "{credential}")?)
}

/// What to add if a member is removed in eventual mode, and no other one has seen it hand over.
async fn last_writes(cluster: &AdminClient, id: u64) -> String {
    // If it cannot be asked, the order fails and says why.
    let replicas = cluster.why().await.map(|why| why.replicas).unwrap_or_default();
    let is_member = replicas.iter().any(|replica| replica.members.contains_key(&id));
    match is_member && !replicas.iter().any(|replica| replica.left.contains(&id)) {
        true => format!(
            "\nwarning: no member has seen node {id} hand over, so its last writes may be lost. If its disk can be read, start it once. \
             Then `sixbells unreplicated --data-dir DIR` lists them."
        ),
        false if is_member => "\nIt handed over when it last shut down. If it has run since then while it was cut off, those writes are lost.".into(),
        false => String::new(),
    }
}

/// Has the leader change the members. Returns what is so now.
async fn carry_out(cluster: &AdminClient, change: &Change) -> anyhow::Result<String> {
    Ok(match change {
        Change::Add { id, addr, reader: true } => {
            eprintln!("this may take a while: a new node first receives the whole state");
            cluster.add_reader(*id, addr).await?;
            format!("node {id} is a reader")
        }
        Change::Add { id, addr, reader: false } => {
            eprintln!("this may take a while: a new node first receives the whole state");
            cluster.add(*id, addr).await?;
            format!("node {id} is a member")
        }
        Change::Remove { id } => {
            let warning = last_writes(cluster, *id).await;
            cluster.remove_member(*id).await?;
            format!("node {id} is no longer a member{warning}")
        }
        Change::Replace { lost, id, addr } => {
            eprintln!("this may take a while: a new node first receives the whole state");
            let warning = last_writes(cluster, *lost).await;
            cluster.replace(*lost, *id, addr).await?;
            format!("node {id} is a member in place of node {lost}{warning}")
        }
        Change::Recover { lost } => {
            cluster.recover(lost.iter().copied()).await?;
            format!("the member goes on without {lost:?}")
        }
        Change::Transfer { to } => {
            cluster.transfer_leadership(*to).await?;
            format!("node {to} leads")
        }
    })
}

async fn status(cli: &Cli) -> anyhow::Result<u8> {
    let why = cli.cluster.connect()?.why().await?;
    cli.print(&why, || show::members(&why))?;
    Ok(if why.findings.is_empty() { 0 } else { WRONG })
}

async fn watch(cli: &Cli) -> anyhow::Result<()> {
    let cluster = cli.cluster.connect()?;
    let clears = std::io::stdout().is_terminal() && !cli.json;
    loop {
        let text = match cluster.why().await {
            Ok(why) if cli.json => format!("{}\n", serde_json::to_string(&why)?),
            Ok(why) => watched(&why),
            Err(error) => format!("{error}\n"),
        };
        let mut out = std::io::stdout().lock();
        // Back to the corner, and what was there is gone.
        write!(out, "{}{}", if clears { "\x1b[H\x1b[J" } else { "" }, show::harmless(&text))?;
        out.flush()?;
        drop(out);
        tokio::select! {
            stopped = tokio::signal::ctrl_c() => return Ok(stopped?),
            () = tokio::time::sleep(WATCH) => {}
        }
    }
}

fn watched(why: &Why) -> String {
    let first = why.findings.first().map(|finding| format!("\n{}\n", finding.summary));
    format!("{}{}", show::members(why), first.unwrap_or_default())
}

impl Cli {
    fn print<T: Serialize>(&self, value: &T, text: impl FnOnce() -> String) -> anyhow::Result<()> {
        let text = match self.json {
            true => format!("{}\n", serde_json::to_string(value)?),
            false => text(),
        };
        Ok(write!(std::io::stdout(), "{}", show::harmless(&text))?)
    }

    fn done(&self, what: &str) -> anyhow::Result<()> {
        self.print(&serde_json::json!({ "done": what }), || format!("{what}\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An attacker sends a backup whose cluster has a name that clears the screen.
    #[test]
    fn names_from_outside_are_printed_without_escape_sequences() {
        let shown = show::harmless("cluster \"\x1b[2Jbank\x07\" up to entry 3.9\n");
        assert_eq!(shown, "cluster \"[2Jbank\" up to entry 3.9\n");
    }

    #[test]
    fn the_command_line_holds_together() {
        Cli::command().debug_assert();
    }
}
