//! Writes a sequence of calls as Rust, as far as their `Debug` output allows.

use std::any::type_name;

use sixbells::StateMachine;

use super::{
    names::snake_case,
    quick::{Call, START},
};
use crate::{checker::replay::debug_truncated, generator::Op};

/// Writes one statement per call. Comments give the results, and what has changed in the `At`.
pub(super) fn calls<S: StateMachine>(calls: &[Call<S>]) -> String {
    let state = type_name::<S>();
    let has_attribute = type_name::<S::Answer>() == format!("{state}Answer");
    let mut lines = vec![format!("let mut state = {state}::default();")];

    let mut time = START;
    let mut release = S::RELEASE;
    for Call { at, op, result } in calls {
        if at.time() != time {
            lines.push(format!("// {:?} later:", at.time() - time));
            time = at.time();
        }
        if at.release() != release {
            release = at.release();
            lines.push(format!("// under release {release}:"));
        }

        let call = match op {
            None => format!("tick(&At::with_time(Time::from_millis({})))", time.as_millis()),
            Some(Op::Write(command)) if has_attribute => method_call(&format!("{command:#?}")),
            Some(Op::Read(query)) if has_attribute => method_call(&format!("{query:#?}")),
            Some(Op::Write(command)) => format!("apply({command:?})"),
            Some(Op::Read(query)) => format!("query({query:?})"),
        };
        let result = result.as_ref().map(debug_truncated).unwrap_or_default();
        let result = match result.split_once('(') {
            Some((_variant, value)) if has_attribute => value.trim_suffix(')'),
            _ => &result,
        };
        lines.push(match result {
            "" | "()" => format!("state.{call};"),
            _ => format!("state.{call}; // {result}"),
        });
    }
    format!("    {}\n", lines.join("\n    "))
}

/// Converts a variant to a method call. `pretty` is its `{:#?}` form, with one value per line.
fn method_call(pretty: &str) -> String {
    let mut lines = pretty.lines();
    let variant = lines.next().unwrap_or_default().trim_end_matches([' ', '{', '(']);
    lines.next_back();

    let mut text = String::new();
    for line in lines {
        let is_parameter = !line.starts_with("     ");
        let mut line = line.trim_start();
        if is_parameter && let Some((_name, value)) = line.split_once(": ") {
            line = value;
        }

        if line.starts_with([')', ']', '}']) {
            text.truncate(text.trim_end_matches(", ").len());
        }
        match line.strip_suffix(',') {
            Some(value) => text += &(literal(value) + ", "),
            None => text += &literal(line),
        }
    }
    format!("{}({})", snake_case(variant), text.trim_end_matches(", "))
}

fn literal(debug: &str) -> String {
    for (unit, name) in [("ns", "nanos"), ("ms", "millis"), ("s", "secs")] {
        if let Some(Ok(count)) = debug.strip_suffix(unit).map(str::parse::<u64>) {
            return format!("Duration::from_{name}({count})");
        }
    }
    match debug {
        "18446744073709551615.999999999s" => "Duration::MAX".into(),
        "Time(" => "Time::from_millis(".into(),
        "[" | "[]" => format!("vec!{debug}"),
        "}" => " }".into(),
        _ if debug.ends_with('{') => format!("{debug} "),
        _ => debug.into(),
    }
}
