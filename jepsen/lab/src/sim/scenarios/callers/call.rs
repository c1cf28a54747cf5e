//! One call to a request method of `Handle` or `Client`.
//!
//! Each call hits a coverage point such as `Handle::write`, so that a test can tell whether the
//! simulator has used every public method.

use std::{sync::Arc, time::Duration};

use sixbells::{Client, Error, Handle, Mode, Settled, StateMachine, Token, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{
    Host, Observation, SimRuntime,
    cluster::{
        CLUSTER, Cluster,
        backups::{BackupFile, TempBackupFile},
        observer::Subject,
    },
    machine::{
        instrumented,
        instrumented::{Numbered, Question},
    },
    world,
};

use crate::{
    machine::{Answer, Command, Part, Query, Response, Workbench},
    sim::scenarios::callers::habits::Method,
};

/// The register that the commands write. No other workload has negative keys.
const ECHO_KEY: i64 = -1;

/// The bound for `read_within`.
const STALENESS_MAX: Duration = Duration::from_secs(1);

/// How long to wait for finality, a revocation notice or a change, which may never come.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// Returns a command whose response contains `number`.
pub(super) fn echo(number: u64) -> Command {
    let write = Command::Write { key: ECHO_KEY, value: number.cast_signed() };
    Command::Transact(vec![Part::Write(write), Part::Read(read_echo())])
}

/// Returns the query for the number of the last [`echo`] command.
pub(super) fn read_echo() -> Query {
    Query::Register(ECHO_KEY)
}

/// Returns the number in the response to an [`echo`] command.
pub(super) fn echoed(response: &Response) -> Option<u64> {
    let Response::Read(answers) = response else { return None };
    let [Answer::Register(Some(number))] = answers[..] else { return None };
    Some(number.cast_unsigned())
}

/// Calls a method on a value of the given type, and hits the coverage point with their names.
macro_rules! counted {
    ($type:ident, $receiver:ident.$method:ident $(::<$generic:ty>)? ($($argument:expr),*)) => {{
        world::reach(concat!(stringify!($type), "::", stringify!($method)));
        $receiver.$method $(::<$generic>)? ($($argument),*)
    }};
}

/// Calls a method that a [`Caller`] of either type has. An `.await` may follow.
macro_rules! on_either {
    ($caller:ident.$method:ident $arguments:tt $($rest:tt)*) => {
        match $caller {
            Caller::Handle(handle) => counted!(Handle, handle.$method $arguments) $($rest)*,
            Caller::Client(client) => counted!(Client, client.$method $arguments) $($rest)*,
        }
    };
}

pub(super) enum Caller {
    Handle(Handle<Subject<Workbench>>),
    Client(Client<Subject<Workbench>>),
}

/// The result of one operation in the history.
pub(super) enum Reply {
    Written(Response),
    /// The answer reflects every write that was acknowledged `staleness` before the call.
    Read {
        answer: Answer,
        staleness: Duration,
    },
}

/// A method and its arguments.
pub(super) struct Call {
    pub(super) method: Method,
    /// One command for a write, or several for `write_many`.
    pub(super) commands: Vec<Numbered<Workbench>>,
    pub(super) key: u128,
    /// The node for a method that takes an address.
    pub(super) node: Host,
    pub(super) cluster: Arc<Cluster<Workbench>>,
}

impl Method {
    pub(super) fn is_write(self) -> bool {
        use Method::*;
        matches!(
            self,
            Write | WriteOnce | WriteOnceChecked | WriteMany | WriteAs | WriteWithReceipt | Session
        )
    }

    pub(super) fn is_read(self) -> bool {
        use Method::*;
        matches!(self, Read | ReadWith | ReadWithin | ReadLocal | ReadWithAge | ReadStable | Watch)
    }

    /// Whether `Handle` lacks this method.
    pub(super) fn needs_client(self) -> bool {
        use Method::*;
        matches!(
            self,
            WriteAs
                | WriteWithReceipt
                | Session
                | ReadStable
                | RevokedAnswersOf
                | Status
                | StatusOf
                | Backup
        )
    }
}

impl Call {
    /// Makes the call, and returns one result for each of its operations in the history.
    pub(super) async fn run(self, caller: Caller) -> Vec<Result<Reply, Error>> {
        if self.method.is_write() {
            let responses = self.write(&caller).await;
            return responses.into_iter().map(|response| response.map(Reply::Written)).collect();
        }
        if self.method.is_read() {
            return vec![self.read(&caller).await];
        }

        // Faults make these calls fail, and their results are checked only if they succeed.
        drop(self.inspect(&caller).await);
        Vec::new()
    }

    async fn write(&self, caller: &Caller) -> Vec<Result<Response, Error>> {
        let command = self.commands[0].clone();
        let key = self.key.to_be_bytes();
        let response = match (self.method, caller) {
            (Method::WriteMany, _) => {
                return on_either!(caller.write_many(self.commands.clone()).await);
            }
            (Method::WriteOnce | Method::WriteOnceChecked, _) => {
                on_either!(caller.write_once_checked(key, command).await)
            }
            (Method::WriteAs, Caller::Client(client)) => {
                counted!(Client, client.write_as::<Subject<Workbench>>(None, command)).await
            }
            (Method::Session, Caller::Client(client)) => {
                counted!(Client, client.session(Token::default())).write(command).await
            }
            (Method::WriteWithReceipt, Caller::Client(client)) => {
                self.write_and_settle(client, command).await
            }
            _ => on_either!(caller.write(command).await),
        };
        vec![response]
    }

    async fn write_and_settle(
        &self,
        client: &Client<Subject<Workbench>>,
        command: Numbered<Workbench>,
    ) -> Result<Response, Error> {
        let receipt = counted!(Client, client.write_with_receipt(command)).await?;
        let settled = SimRuntime::timeout(WAIT_MAX, counted!(Client, client.settled(receipt.id())));
        if let Ok(Ok(Settled::Revoked(response))) = settled.await {
            self.fail(format!("revoked a response that no order can change, with {response:?}"));
        }
        Ok(receipt.response)
    }

    async fn read(&self, caller: &Caller) -> Result<Reply, Error> {
        let query = Question::Machine(read_echo());
        let (answer, staleness) = match (self.method, caller) {
            (Method::ReadWith, Caller::Handle(handle)) => {
                let read = |state: &Subject<Workbench>| state.query(query);
                (counted!(Handle, handle.read_with(read)).await?, Duration::ZERO)
            }
            (Method::ReadWithin, _) => {
                (on_either!(caller.read_within(STALENESS_MAX, query).await)?, STALENESS_MAX)
            }
            (Method::ReadLocal, _) => (on_either!(caller.read_local(query).await)?, Duration::MAX),
            (Method::ReadWithAge, _) => {
                let aged = on_either!(caller.read_with_age(query).await)?;
                (aged.answer, aged.age.unwrap_or(Duration::MAX))
            }
            (Method::ReadStable, Caller::Client(client)) => {
                (counted!(Client, client.read_stable(query)).await?, Duration::MAX)
            }
            // A watch's first result is linearizable.
            (Method::Watch, _) => (on_either!(caller.watch(query)).next().await?, Duration::ZERO),
            _ => (on_either!(caller.read(query).await)?, Duration::ZERO),
        };
        Ok(Reply::Read { answer: instrumented::Answer::of_machine(answer)?, staleness })
    }

    /// Calls a method that is neither a write nor a query, and checks its result.
    async fn inspect(&self, caller: &Caller) -> Result<(), Error> {
        let addr = self.cluster.address_of(self.node);
        match (self.method, caller) {
            (Method::Status | Method::StatusOf, Caller::Client(client)) => {
                let cluster = match (self.cluster.mode(), self.method) {
                    (Mode::Strong, Method::Status) => {
                        counted!(Client, client.status()).await?.cluster
                    }
                    (Mode::Strong, _) => counted!(Client, client.status_of(addr)).await?.cluster,
                    (Mode::Eventual, Method::Status) => {
                        counted!(Client, client.eventual_status()).await?.cluster
                    }
                    (Mode::Eventual, _) => {
                        counted!(Client, client.eventual_status_of(addr)).await?.cluster
                    }
                };
                if cluster != CLUSTER {
                    self.fail(format!("reported the status of the cluster {cluster:?}"));
                }
            }
            (Method::Backup, Caller::Client(client)) => {
                let file = Arc::new(TempBackupFile::unique());
                let asked = match self.cluster.mode() {
                    Mode::Strong => world::now(),
                    // The backup has only final writes, so it may lack any acknowledged one.
                    Mode::Eventual => Duration::ZERO,
                };
                let backup = counted!(Client, client.backup(&file.0, |_, _| ())).await?;
                self.cluster.backups().push(BackupFile { file, asked, last: backup.last });
            }
            (Method::RevokedAnswersOf, Caller::Client(client)) => {
                let mut notices = counted!(Client, client.revoked_answers_of(addr, 0));
                let Ok(notice) = SimRuntime::timeout(WAIT_MAX, notices.next()).await else {
                    return Ok(());
                };
                let Numbered { number, command } = notice?.command;
                if command == echo(number) {
                    self.fail(format!("revoked operation {number}, which no order can change"));
                }
            }
            _ => {
                let mut changes = on_either!(caller.changes(0));
                let Ok(change) = SimRuntime::timeout(WAIT_MAX, changes.next()).await else {
                    return Ok(());
                };
                let change = change?;
                let Numbered { number, command } = change.command;
                if command == echo(number) && echoed(&change.response) != Some(number) {
                    self.fail(format!("paired operation {number} with {:?}", change.response));
                }
            }
        }
        Ok(())
    }

    fn fail(&self, reason: String) {
        world::observe(&Observation::Failed { node: self.node, reason, expected: false });
    }
}
