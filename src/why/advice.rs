//! Remediation advice for operators, shared by the diagnoses of strong and eventual mode.
//!
//! Maps a [`Cause`], or the [`ErrorCode`] of a failed RPC, to one next step. `docs/runbook.md` has
//! the details. A peer that rejected a request is running and reachable, so the advice for it must
//! not blame a hung process or a firewall.

use crate::{error::ErrorCode, status::cause::Cause, types::ids::NodeId};

/// Returns the advice for a warning that a member raised itself.
pub(super) fn for_cause(cause: Cause) -> &'static str {
    match cause {
        Cause::TwoClusters => {
            "Rule out an unrelated cluster at a reused address. Decide which \
            cluster to keep, and stop the nodes of the other one. Keep their data directories."
        }
        Cause::LostDisk => {
            "Take a backup before you stop any node. If a majority of the voters still have their \
             data directories, replace the others with `sixbells members replace`. Otherwise, \
             restore the backup into a new cluster."
        }
        Cause::BootstrapStalled => {
            "Check that every node runs on its own volume. If a volume is permanently lost: (1) \
             stop all members; (2) give each node that reports this an empty data directory; (3) if \
             the cluster was being restored, restore the backup again on one of them, or the \
             cluster forms without data; (4) start all members."
        }
        Cause::RestoreFailed => {
            "Fix the reported cause, such as a full disk or a missing backup file, and keep all data \
             directories. The node retries by itself while all founders are running."
        }
        Cause::BootstrapForbidden => {
            "If the cluster ever had data, check the data path and mount the volumes. If they are \
             lost, restore a backup into new directories. Only for a first start, run `sixbells \
             init --at ADDR` with the address of any founder."
        }
        Cause::PeersDiffer => "Give all founders the same `peers`, then restart them.",
        Cause::LoopbackAddress => {
            "Restart that node with an address that the other machines can reach: `listen` sets \
             where it listens, and `peers` or `advertise` where the others connect."
        }
        Cause::NotAMember => {
            "If the node that is not a member should join, add it with an ID that has never been \
             used. Run `sixbells members add`, or `sixbells members replace` if it replaces a lost \
             member."
        }
        Cause::CopiedDisk => {
            "Follow the advice above for the node that it names. A copy of a data directory must \
             never run, whether or not the original does."
        }
        Cause::Certificates => {
            "Fix the TLS configuration. Certificate and secret files are \
             reloaded within seconds; other settings require a restart."
        }
        Cause::BrokenLink => {
            "Check DNS, routing, firewalls, packet loss and the MTU between these nodes."
        }
        Cause::StateDiffers => {
            "Compare the members' states with local reads, and move leadership to a correct one \
             with `sixbells members transfer`. Only then start or add a voter, so that the next \
             comparison can decide: the voter may copy the leader's state, even if that is wrong. \
             Fix the nondeterminism in `apply`, or the upgrade that changed what it does."
        }
        Cause::ApplyPanicked => {
            "Find the panic message in that node's log, and deploy a fix that is guarded by \
             `at.release()`. The command has not changed the state."
        }
        Cause::TimersPaused => {
            "Send a command that repairs the state without reading the time, or deploy a fix for \
             `tick` that is guarded by `at.release()`. If `tick` panicked, that node's log has the \
             message. If it has not returned, also restart the nodes that report it, one at a time."
        }
        Cause::StuckCall => {
            "The call has not been applied. If it never ends, first stop the client that sends it, \
             or remove the faulty timer. Then restart the nodes that report it, one at a time, to \
             free their threads."
        }
        Cause::LowMemory => "Give all members more memory, one at a time.",
        Cause::ChangeWaiting => "Fix the reported cause. The node retries by itself.",
        Cause::FullDisk => {
            "Enlarge the volume of that node, which stops if it cannot write to its log."
        }
        Cause::ReleasesDiffer => {
            "Run the same build of your application on all members; see docs/upgrades.md."
        }
        Cause::SlowDisk => "Check the disk for competing I/O and hardware faults.",
        Cause::ApplyBlocked => {
            "Take a stack dump of the process to see what `apply` is waiting for, such as a lock \
             or a full stdout pipe. If other members have already applied the log entry that this \
             node is stuck on, restart the node. If none has, wait: a restart would run the same \
             command again. Never restart it while another member is down with a panic in `apply`, \
             because that command could then not be skipped."
        }
        Cause::ApplyBacklog => {
            "Check that node's CPU, and look for slow commands or queries. If the backlog keeps \
             growing, reduce the write load. A restart does not skip the backlog."
        }
        Cause::SlowCode => {
            "Split the work into smaller commands, queries or ticks, so that each \
             call returns quickly."
        }
        Cause::SlowReplication => {
            "If the node has just started, let it catch up. If it stays behind, check that the \
             bandwidth from the leader to that node exceeds the write rate, and check that link for \
             packet loss and a wrong MTU. Until the node has caught up, stopping another voter can \
             stall writes."
        }
        Cause::UnappliedLog => {
            "Find out why `apply` is slow on that node, or reduce the write load. Keep the other \
             voters running, and start any that are down."
        }
        Cause::Connections => {
            "Identify the source of the connections. If they come from your clients, share one \
             `Client` per process, or raise the connection limit. If they come from unknown \
             hosts, block the connections with a firewall."
        }
        Cause::SlowWatches => {
            "Call `at.wake` in the commands that change the watched results, with an argument that \
             few queries share. Otherwise make the queries cheaper, or use a change feed."
        }
        Cause::TimeAhead => {
            "Make sure that all machines synchronize their clocks with NTP, then \
             wait. Leases and timers last twice as long until the wall clocks \
             catch up with cluster time."
        }
        Cause::UnserializableState => {
            "Overwrite the value that cannot be read back with a command, or fix its type."
        }
        Cause::SnapshotFailed => {
            "Fix the reported cause, and run `sixbells snapshot` on that node."
        }
        Cause::Nondeterministic => {
            "Make `apply` and the serialization of the state deterministic, and deploy that fix."
        }
        Cause::WritesBlocked
        | Cause::OldTableReader
        | Cause::SharedState
        | Cause::ChangedResponse
        | Cause::DroppedFields
        | Cause::SlowCopy
        | Cause::Settings => "Follow the instructions in the warning.",
        Cause::Unexplained => {
            "If the node has just started or joined, check again in a few seconds. If the problem \
             persists, check the node's log, CPU, disk and network."
        }
        _ => "See the runbook.",
    }
}

/// Describes a TLS failure, as the rest of a sentence whose subject is the affected nodes.
pub(super) fn describe_tls_failure(code: ErrorCode) -> &'static str {
    match code {
        ErrorCode::OneSidedTls => "cannot connect because only one side uses TLS",
        ErrorCode::CertificateName => {
            "cannot connect because a certificate is missing a name that the other side expects"
        }
        ErrorCode::ShutOut => {
            "cannot connect because one side denies access to the name in the other's certificate"
        }
        ErrorCode::CertificateInvalid => "cannot connect because a certificate is not valid",
        _ => "cannot connect because they do not accept each other's secret or certificate",
    }
}

pub(super) const UPGRADE_SIXBELLS: &str =
    "Upgrade sixbells on the node that is too old, as sixbells's CHANGELOG.md describes.";

/// Returns the advice for a failed RPC, or `None` if all we know is that there was no response.
pub(super) fn for_rpc_error(code: ErrorCode) -> Option<&'static str> {
    Some(match code {
        ErrorCode::OlderBuild => UPGRADE_SIXBELLS,
        ErrorCode::OtherSecret => {
            "Give all members the same secret, or certificates signed by the \
             same CA. The files are reloaded within seconds."
        }
        ErrorCode::OneSidedTls => {
            "Start all members with the same TLS settings. To move a running cluster to TLS, see docs/security.md."
        }
        ErrorCode::CertificateName => {
            "Reissue the member's certificate with two names: the host of its address, and \
             `node-ID.CLUSTER`. Certificate files are reloaded within seconds."
        }
        ErrorCode::CertificateInvalid => {
            "Renew the certificate, or correct the system clock if it is wrong. Certificate files \
             are reloaded within seconds."
        }
        ErrorCode::ShutOut => {
            "A member is blocked by `Tls::refuse`, and the error gives the name in its \
             certificate. If its key was stolen, stop the member with that name, run `sixbells \
             members remove`, and add a node with a new ID. If the member is the leader and cannot \
             be stopped, run `sixbells members transfer` first. If the member has already been \
             removed, just stop it. If it was blocked by mistake, restart the members without that \
             `Tls::refuse` call."
        }
        ErrorCode::NameNotFound => {
            "The host name cannot be resolved. If the name resolves only while its node is \
             running, start that node, or wait for its pending pod. Check DNS and `/etc/hosts` on \
             the connecting machine."
        }
        ErrorCode::OtherNode
        | ErrorCode::OtherCluster
        | ErrorCode::OtherClusterName
        | ErrorCode::NotANode => {
            "A different node or service is listening at that address, instead of the expected \
             member. If the member is stopped or its pod is pending, its address may have been \
             reused, so start the member. Check each node's configured ID, cluster name and \
             address. If the node at that address is a new one that should replace a lost member, \
             run `sixbells members replace`. If it is already a voter, remove the lost member with \
             `sixbells members remove`."
        }
        ErrorCode::HungUp => {
            "Connections to that address are accepted and then closed. If the address belongs to \
             a proxy, check that the node behind it is running. Otherwise, check the node's log, \
             because the node may be at its connection limit."
        }
        code if code.peer_may_be_alive() => {
            "The node is running but rejects the connection. Fix the cause given in its error \
             message."
        }
        _ => return None,
    })
}

/// Returns the advice for the first error code that has any.
pub(super) fn for_rpc_errors(mut codes: impl Iterator<Item = ErrorCode>) -> Option<&'static str> {
    codes.find_map(for_rpc_error)
}

/// The first advice for a member that has stopped. A node that refuses to start may hold the only
/// correct state, and only its own error says so.
pub(super) fn read_own_error(node: NodeId) -> String {
    format!("First read node {node}'s own error, if it exited with one, and follow that advice.")
}
