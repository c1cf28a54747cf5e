//! `sixbells call`, which calls a method of any state machine and prints the result as JSON.

use std::{
    fmt,
    io::{self, ErrorKind, Write},
    time::{Duration, Instant},
};

use sixbells::{Error, ErrorCode, JsonCall, JsonClient, Mode};

use crate::{Cli, INTERRUPTED, PROBLEMS_FOUND, error_text, output, platform::shutdown_signal};

/// Exit code: the command may have been applied.
const OUTCOME_UNKNOWN: u8 = 4;

/// The method or its arguments are invalid.
#[derive(Debug)]
pub(crate) struct BadCall(String);

impl fmt::Display for BadCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for BadCall {}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// List the methods, with the JSON shapes of their arguments and results.
    List,
    /// Run a query.
    Read {
        /// Read a member's own state, which needs no quorum, but may be stale.
        #[arg(long)]
        local: bool,
        #[command(flatten)]
        call: Words,
    },
    /// Execute a command.
    Write {
        /// The idempotency key, with which it is safe to repeat the command. Default: a random one.
        ///
        /// It does not match an `Idempotency-Key`, because the HTTP API has its own keys.
        #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
        key: Option<String>,
        /// Wait for a turn, and give up after this long, as in `30s`. The method needs `#[waits_for]`.
        #[arg(long, value_name = "LIMIT", value_parser = JsonClient::parse_turn)]
        #[arg(conflicts_with = "wait")]
        turn: Option<Duration>,
        /// Like `--turn`, but send the command at the limit, even without a turn.
        #[arg(long, value_name = "LIMIT", value_parser = JsonClient::parse_wait)]
        wait: Option<Duration>,
        #[command(flatten)]
        call: Words,
    },
    /// Print a query's result whenever it changes. Strong mode only.
    Watch(Words),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Words {
    /// The method, followed by `name=text` or `name:=JSON` for each argument.
    ///
    /// A tuple variant takes `text` or `:=JSON`, without names. Leave out the method if the command
    /// or query type is not an enum.
    #[arg(value_name = "METHOD AND ARGUMENTS", allow_negative_numbers = true)]
    words: Vec<String>,
}

pub(crate) async fn run(cli: &Cli, verb: &Verb) -> anyhow::Result<u8> {
    let client = JsonClient::connect(&cli.cluster.connect()?).await?;
    match verb {
        Verb::List => {
            let listing = client.list();
            cli.print(&listing, || listing.to_string())?;
            Ok(0)
        }
        Verb::Read { local, call } => {
            let query = client.query(&call.words).map_err(BadCall)?;
            note_if_tentative(&client);
            let result = if *local { query.read_local().await } else { query.read().await };
            print(result.map_err(classify)?)
        }
        Verb::Write { key, turn, wait, call } => {
            let command = client.command(&call.words).map_err(BadCall)?;
            note_if_tentative(&client);

            let started = Instant::now();
            if let Some(limit) = turn.or(*wait) {
                command.wait(key.as_deref(), limit).await.map_err(classify)?;
            }
            if turn.is_some_and(|limit| started.elapsed() >= limit) {
                output::note("sixbells: no turn came in time, so the command was not sent");
                return Ok(PROBLEMS_FOUND);
            }
            write(&command, key.as_deref()).await
        }
        Verb::Watch(call) => {
            let mut query = client.query(&call.words).map_err(BadCall)?;
            loop {
                let line = to_line(query.watch().await.map_err(classify)?);
                match io::stdout().write_all(line.as_bytes()) {
                    Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(0),
                    written => written?,
                }
            }
        }
    }
}

fn note_if_tentative(client: &JsonClient) {
    if client.mode() == Mode::Eventual {
        output::note("note: in eventual mode, the result is tentative");
    }
}

async fn write(command: &JsonCall<'_>, given_key: Option<&str>) -> anyhow::Result<u8> {
    let key = given_key.map_or_else(JsonClient::random_key, str::to_owned);
    let written = async {
        match given_key {
            Some(_) => command.write(&key).await,
            None => command.write_with_new_key(&key).await,
        }
    };

    let interrupted = shutdown_signal()?;
    let (problem, code) = tokio::select! {
        result = written => match result {
            Ok(result) => match print(result) {
                Ok(code) => return Ok(code),
                Err(error) => (format!("cannot print the result: {error}"), OUTCOME_UNKNOWN),
            },
            Err(error) if error.is_definite() => return Err(classify(error)),
            Err(error) => (error_text(&error.into()), OUTCOME_UNKNOWN),
        },
        () = interrupted => ("interrupted".to_owned(), INTERRUPTED),
    };
    output::note(&format!(
        "sixbells: {problem}\nThe command may have been applied. Repeat it only with `--key {key}`."
    ));
    Ok(code)
}

/// Reports a request that the node cannot decode as invalid arguments.
fn classify(error: Error) -> anyhow::Error {
    match error {
        Error::Refused(_) if error.code() == ErrorCode::Unreadable => {
            BadCall(error.to_string()).into()
        }
        error => error.into(),
    }
}

fn print(result: Result<String, String>) -> anyhow::Result<u8> {
    let code = if result.is_ok() { 0 } else { PROBLEMS_FOUND };
    output::print(&to_line(result))?;
    Ok(code)
}

fn to_line(result: Result<String, String>) -> String {
    let json = result.unwrap_or_else(|error| format!("{{\"Err\":{error}}}"));
    let mut line = String::new();
    for letter in json.chars() {
        // JSON allows some control characters, with which stored data could control the terminal.
        if letter.is_control() {
            line += &format!("\\u{:04x}", u32::from(letter));
        } else {
            line.push(letter);
        }
    }
    line + "\n"
}
