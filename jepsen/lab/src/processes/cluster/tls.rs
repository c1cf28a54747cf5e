//! TLS for the nodes and clients of a test cluster.
//!
//! A run uses TLS if its directory contains a secret file. In builds without the `tls` feature,
//! passing a secret to these functions is an error.

use std::path::Path;

use sixbells::{
    AdminClient, Builder, Client, ClientConfig, StateMachine, transport::tcp::TcpTransport,
};

#[cfg(not(feature = "tls"))]
const TLS_UNSUPPORTED: &str = "this build has no TLS support; rebuild with `--features tls`";

/// Generates a cluster secret and writes it to `file`.
pub(crate) fn make_secret(file: &Path) -> anyhow::Result<()> {
    #[cfg(feature = "tls")]
    std::fs::write(file, sixbells::Secret::generate().to_text())?;
    #[cfg(not(feature = "tls"))]
    anyhow::ensure!(file.exists(), TLS_UNSUPPORTED);
    Ok(())
}

/// Connects a client. With a secret, it uses TLS and a credential without admin rights.
pub(crate) async fn connect<S: StateMachine>(
    secret: Option<&Path>,
    addresses: impl IntoIterator<Item = String>,
    config: ClientConfig,
) -> anyhow::Result<Client<S>> {
    #[cfg(feature = "tls")]
    if let Some(file) = secret {
        let credential = sixbells::Secret::from_file(file)?.credential(sixbells::Rights::Write)?;
        let credential: sixbells::Secret = credential.parse()?;
        return Ok(Client::connect_tls(addresses, config, credential).await?);
    }
    #[cfg(not(feature = "tls"))]
    anyhow::ensure!(secret.is_none(), TLS_UNSUPPORTED);
    Ok(Client::connect(addresses, config).await?)
}

/// Connects an admin client, over TLS if there is a secret.
pub(crate) fn connect_admin(
    secret: Option<&Path>,
    addresses: impl IntoIterator<Item = String>,
    cluster: &str,
) -> anyhow::Result<AdminClient> {
    #[cfg(feature = "tls")]
    if let Some(file) = secret {
        let secret = sixbells::Secret::from_file(file)?;
        let credential = secret.credential(sixbells::Rights::Administer)?;
        let credential: sixbells::Secret = credential.parse()?;
        return Ok(AdminClient::connect_tls(addresses, cluster, credential)?);
    }
    #[cfg(not(feature = "tls"))]
    anyhow::ensure!(secret.is_none(), TLS_UNSUPPORTED);
    Ok(AdminClient::connect(addresses, cluster)?)
}

/// Returns a function that enables TLS on a transport if there is a secret.
pub(crate) fn transport_wrapper(
    secret: Option<&Path>,
) -> anyhow::Result<impl FnOnce(TcpTransport) -> TcpTransport + Send + use<>> {
    #[cfg(feature = "tls")]
    {
        let secret = secret.map(sixbells::Secret::from_file).transpose()?;
        Ok(move |transport: TcpTransport| match secret {
            Some(secret) => {
                transport.tls(secret).expect("invariant: a secret yields valid certificates")
            }
            None => transport,
        })
    }
    #[cfg(not(feature = "tls"))]
    {
        anyhow::ensure!(secret.is_none(), TLS_UNSUPPORTED);
        Ok(|transport| transport)
    }
}

/// Configures a node with the cluster secret stored at `secret`.
pub(crate) fn with_secret<S: StateMachine>(
    builder: Builder<S>,
    secret: &Path,
) -> anyhow::Result<Builder<S>> {
    #[cfg(feature = "tls")]
    return Ok(builder.secret(sixbells::Secret::from_file(secret)?));
    #[cfg(not(feature = "tls"))]
    {
        drop(builder);
        anyhow::bail!("{}: {TLS_UNSUPPORTED}", secret.display());
    }
}
