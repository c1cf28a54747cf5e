//! Describes anomalies, commands and faults in plain English.

use sixbells::StateMachine;
use sixbells_checker::{
    Verdict,
    history::{Clock, Value},
    time_format,
    time_format::duration,
};
use sixbells_jepsen::internal::{
    plan::{Fault, FaultTarget, PartitionShape},
    replay::{Act, Typed},
};

use super::Side;
use crate::{
    eventual::{Reordering, Revocation, analysis},
    machine::{Answer, Command, Response, Workbench, bank},
};

/// Describes the clearest anomaly: a revocation if there was one, otherwise a reordering or a
/// stale read.
pub(super) fn example(side: &Side) -> String {
    let worst =
        side.revoked.iter().filter(|r| r.tentative.is_done()).max_by_key(|r| overspent_amount(r));
    if let Some(revocation) = worst.or(side.revoked.first()) {
        return describe_revocation(side, revocation);
    }
    if let Some(reordering) = side.reordered.first() {
        return describe_reordering(side, reordering);
    }
    if let Some(age) = side.staleness.worst() {
        let read = &side.operations[age.read];
        let missed_writes =
            if age.missed == 1 { "a write".to_owned() } else { format!("{} writes", age.missed) };
        return format!(
            "at {}, a read at node {} missed {missed_writes} that had already been acknowledged; the \
             latest write was {} old",
            format_time(read.invoked),
            node(read),
            duration(age.since),
        );
    }
    match &side.linearizable {
        Verdict::Invalid { explanation } => explanation.sentence.clone(),
        _ => "no response was revoked and no read was stale".to_owned(),
    }
}

/// The overspent amount, or 0. A payment from an account to itself loses nothing.
fn overspent_amount(revocation: &Revocation<Workbench>) -> u64 {
    analysis::overspent(revocation).unwrap_or(0)
}

/// The node that accepted a command. Falls back to the node that the client contacted first.
fn accepting_node(side: &Side, number: u64) -> Option<String> {
    let recorded = side.accepted.get(&number).map(ToString::to_string);
    let contacted = || side.operations.iter().find(|o| o.number == number)?.node.clone();
    recorded.or_else(contacted)
}

fn format_time(time: u64) -> String {
    time_format::format_time(Clock::Nanoseconds, time)
}

fn node(operation: &Typed<Workbench>) -> &str {
    operation.node.as_deref().unwrap_or("?")
}

/// Describes a revocation and, if it can be found, the conflicting command that caused it.
pub(super) fn describe_revocation(side: &Side, revocation: &Revocation<Workbench>) -> String {
    let number = revocation.number;
    let node_and_time = |number: u64| {
        let operation = side.operations.iter().find(|operation| operation.number == number);
        let returned = operation.and_then(|operation| operation.returned).unwrap_or(0);
        (accepting_node(side, number).unwrap_or_else(|| "?".to_owned()), format_time(returned))
    };
    let (revoked_node, revoked_time) = node_and_time(number);
    let consequence = format!(
        "node {revoked_node}'s response was revoked, changing from {} to {}",
        describe_response(&revocation.tentative),
        describe_response(&revocation.final_response)
    );
    match find_conflict(side, revocation) {
        Some((other, command)) => {
            let (other_node, other_time) = node_and_time(other);
            format!(
                "node {other_node} {} at {other_time}, and node {revoked_node} {} at {revoked_time}; after they \
                 synchronized, {consequence}",
                describe_command(command),
                describe_command(&revocation.command)
            )
        }
        None => format!(
            "node {revoked_node} {} at {revoked_time}; after earlier writes arrived, {consequence}",
            describe_command(&revocation.command)
        ),
    }
}

/// The closest earlier command in the final order that changed the same object and was accepted
/// by another node.
fn find_conflict<'a>(
    side: &'a Side,
    revocation: &Revocation<Workbench>,
) -> Option<(u64, &'a Command)> {
    let revoked_node = accepting_node(side, revocation.number);
    let mut machine = Workbench::default();
    let mut found = None;
    for number in &side.order {
        if *number == revocation.number {
            break;
        }
        let operation = side.operations.iter().find(|operation| operation.number == *number);
        let Some(Typed { act: Act::Write { command, .. }, .. }) = operation else { continue };
        let effective = machine.apply(command.clone()).is_done();
        if effective
            && object(command) == object(&revocation.command)
            && accepting_node(side, *number) != revoked_node
        {
            found = Some((*number, command));
        }
    }
    found
}

/// The object that a command competes for.
fn object(command: &Command) -> Option<(&'static str, i64)> {
    match *command {
        Command::Write { key, .. } | Command::Cas { key, .. } => Some(("register", key)),
        Command::Acquire { key, .. } | Command::Release { key, .. } => Some(("lock", key)),
        // A payment from an account to itself takes nothing.
        Command::Bank(bank::Command::Pay { from, to, .. }) if from != to => {
            Some(("account", i64::try_from(from).unwrap_or(i64::MAX)))
        }
        _ => None,
    }
}

pub(super) fn describe_command(command: &Command) -> String {
    match command {
        Command::Bank(bank::Command::Pay { from, to, amount }) => {
            format!("ran a payment of {amount} from account {from} to account {to}")
        }
        Command::Cas { key, from: None, to } => format!("tried to assign name {key} to {to}"),
        Command::Cas { key, to, .. } => format!("tried to set register {key} to {to}"),
        Command::Write { key, value } => format!("wrote {value} to register {key}"),
        Command::Acquire { owner, .. } => format!("tried to acquire the lock for {owner}"),
        Command::Release { owner, .. } => format!("tried to release the lock for {owner}"),
        Command::Add(element) => format!("added {element} to the set"),
        Command::Increment { key, by } => format!("added {by} to counter {key}"),
        Command::Append { key, value } => format!("appended {value} to list {key}"),
        Command::Transact(parts) => format!("ran a {}-step transaction", parts.len()),
        _ => "ran a command".to_owned(),
    }
}

fn describe_response(response: &Response) -> String {
    match response {
        Response::Done | Response::Bank(bank::Response::Done) => "success".to_owned(),
        Response::Bank(bank::Response::Insufficient(left)) => {
            format!("insufficient funds (balance {left})")
        }
        Response::Bank(bank::Response::WrongAccount) => "an invalid account".to_owned(),
        Response::Found(Some(found)) => format!("a conflict (found {found})"),
        Response::Found(None) => "a conflict (found no value)".to_owned(),
        Response::Read(results) => format!("reading {}", describe_results(results)),
    }
}

fn describe_results(results: &[Answer]) -> String {
    let describe = |result: &Answer| match result {
        Answer::Register(value) | Answer::Holder(value) => Value::from(*value).to_string(),
        Answer::Set(items) | Answer::List(items) => {
            Value::Vector(items.iter().copied().map(Value::Int).collect()).to_string()
        }
        Answer::Count(count) => count.to_string(),
        Answer::Money(amount) => amount.to_string(),
        Answer::All(results) => describe_results(results),
    };
    results.iter().map(describe).collect::<Vec<_>>().join(" and ")
}

/// Describes the target or shape of a fault. Empty if the name of its kind says enough.
pub(super) fn describe_fault(fault: &Fault) -> String {
    let node = |target: &FaultTarget| {
        if *target == FaultTarget::Leader { "the leader" } else { "a follower" }
    };
    match fault {
        Fault::Partition(cut) | Fault::Refusal(cut) => match cut {
            PartitionShape::Alone(target) => format!("{} is isolated", node(target)),
            PartitionShape::Mute(target) => format!("{} cannot send", node(target)),
            PartitionShape::Deaf(target) => format!("{} cannot receive", node(target)),
            PartitionShape::Clients(target) => format!("clients cannot reach {}", node(target)),
            PartitionShape::Halves(_) => "two halves".to_owned(),
            PartitionShape::Bridge(_) => "two halves bridged by one node".to_owned(),
            PartitionShape::Ring(_) => "overlapping majorities".to_owned(),
            PartitionShape::Pair(_) => "one link is cut".to_owned(),
        },
        Fault::Loss(share) | Fault::Duplicates(share) => {
            format!("{:.0}% of messages", share * 100.0)
        }
        Fault::Kill(target)
        | Fault::Power(target)
        | Fault::PowerDuring(target, _)
        | Fault::Pause(target)
        | Fault::Restart(target)
        | Fault::SlowLinks(target, _)
        | Fault::Resets(target)
        | Fault::ClockRate(target, _)
        | Fault::ClockJump(target, _)
        | Fault::WrongDate(target, _)
        | Fault::SyncFails(target)
        | Fault::DiskFull(target, _)
        | Fault::SlowDisk(target, _)
        | Fault::Stall(target) => node(target).to_owned(),
        _ => String::new(),
    }
}

pub(super) fn capitalize(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}

fn describe_reordering(side: &Side, reordering: &Reordering) -> String {
    let before = &side.operations[reordering.before];
    let after = &side.operations[reordering.after];
    let Reordering { came, shown, .. } = reordering;
    format!(
        "node {} returned a list containing {shown} at {}; by {}, the write of {came} had arrived \
         late and taken that element's position",
        node(before),
        format_time(before.invoked),
        format_time(after.invoked)
    )
}
