//! The parts of the [offline tools](crate::offline) that do not depend on the application's types.

pub(crate) mod inspect;
pub(crate) mod log;

use std::{io, path::Path};

use crate::{
    command::{
        applier::Applier, backup::ExportedState, batch::POSITION_BITS, version::ClusterVersion,
    },
    encoding::payload::{Encoding, changed_path},
    error::{StartError, panic::catch_panic},
    machine::erased::{DynStateMachine, MachineVtable},
    storage::{Backup, backup::NewBackup},
    strong::rewind::DataCopy,
    types::{ids::LogId, time::Time},
};

/// What a state keeps from the backup that it was loaded from. The default stands for no cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Origin {
    cluster: String,
    index: u64,
    time: Option<Time>,
    fencing_token: u64,
}

impl Origin {
    pub(crate) fn new(info: Backup, applier: &Applier) -> Self {
        Self {
            cluster: info.cluster,
            index: info.last.index,
            time: applier.time(),
            fencing_token: applier.fencing_token(),
        }
    }
}

pub(crate) fn save(
    machine: Box<dyn DynStateMachine>,
    origin: Origin,
    file: &Path,
) -> Result<Backup, StartError> {
    let out = NewBackup::create(file).map_err(write_error)?;
    let applier = Applier::imported(machine, origin.time, origin.fencing_token);
    write(out, origin.cluster, origin.index, applier)
}

pub(crate) fn rewind(
    machine: MachineVtable,
    dir: &Path,
    position: u64,
    base: Option<&Path>,
    file: &Path,
) -> Result<Backup, StartError> {
    // Create the file first, so that a bad path fails before a long replay.
    let out = NewBackup::create(file).map_err(write_error)?;
    let copy = DataCopy::open(machine, dir)?;
    let unverified = copy.verify(position, base)?;
    let applier = copy.state_before(position, base)?;
    let info = write(out, copy.identity.cluster.clone(), position >> POSITION_BITS, applier)?;
    Ok(Backup { unverified, ..info })
}

fn write(
    out: NewBackup,
    cluster: String,
    index: u64,
    applier: Applier,
) -> Result<Backup, StartError> {
    // The log did not have this state at `index`. Term 0 keeps a rewind from continuing from it.
    let last = LogId { term: 0, index };
    let encoding = applier.version().unwrap_or(ClusterVersion::LEGACY).encoding;
    let initial = applier.machine().initial_state();
    let explain = |input: &mut dyn io::Read, error: &io::Error| {
        explain_bad_value(&*initial, encoding, input, error)
    };

    // A table panics if one of its rows is unreadable.
    let written =
        catch_panic(|| out.write(cluster, last, encoding, ExportedState(applier), explain));
    written.map_err(io::Error::other).flatten().map_err(write_error)
}

/// Names the value, such as `users.7.email`, that `machine` rejects or changes when it reads a saved
/// state. The path has the row's key, so only an offline tool may show it.
fn explain_bad_value(
    machine: &dyn DynStateMachine,
    encoding: Encoding,
    input: &mut dyn io::Read,
    error: &io::Error,
) -> Option<String> {
    // Bincode has neither field names nor a structure to follow.
    if encoding != Encoding::MessagePack {
        return None;
    }
    let mut saved = Vec::new();
    Applier::read_file_header(input).ok()?;
    input.read_to_end(&mut saved).ok()?;

    let (path, cause) = match machine.read(encoding, &mut &saved[..]) {
        Ok(copy) => {
            let mut reencoded = Vec::new();
            copy.save(encoding, &mut reencoded).ok()?;
            let cause = "`Deserialize` changes it. Normalize the value before you save it";
            (changed_path(&saved, &reencoded)?, cause.to_owned())
        }
        Err(_) => (machine.decode_error_path(encoding, &mut &saved[..]), error.to_string()),
    };
    (!path.is_empty()).then(|| format!("the value at `{path}` does not read back: {cause}"))
}

fn write_error(error: io::Error) -> StartError {
    StartError::io("write the backup", error)
}
