//! Renders network messages as a static SVG sequence diagram.
//!
//! Each node or client has a column, and each message is an arrow. Every send and delivery gets its
//! own row, so that arrows do not coincide. The diagram is therefore not to scale, and labels each
//! send with its time.

use std::collections::BTreeSet;
use std::fmt::Write;

use super::escape;
use crate::history::Clock;
use crate::time_format::format_time;

/// A message in the sequence diagram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The sender.
    pub from: String,
    /// The recipient.
    pub to: String,
    /// The send time, in nanoseconds.
    pub sent: u64,
    /// The delivery time, or `None` if the message was lost.
    pub received: Option<u64>,
    /// The label of the arrow.
    #[doc(alias = "label")]
    pub word: String,
    /// The full message, shown as a tooltip.
    pub text: String,
}

const COLUMN_WIDTH: usize = 120;
const ROW_HEIGHT: usize = 16;
const MARGIN: usize = 90;

/// The maximum length of a tooltip.
const TOOLTIP_CHARS_MAX: usize = 400;

/// Renders the section below the timeline, or an empty string if there are no messages.
pub(super) fn html(messages: &[Message]) -> String {
    if messages.is_empty() {
        return String::new();
    }
    let title = "<h2 id=\"messages-title\">Messages</h2>";
    let role = "role=\"region\" tabindex=\"0\" aria-labelledby=\"messages-title\"";
    let picture = svg(messages);
    format!(
        "      <section aria-labelledby=\"messages-title\">\n{title}\n<div class=\"sheet messages\" {role}>\n{picture}</div></section>\n"
    )
}

fn svg(messages: &[Message]) -> String {
    let names: BTreeSet<(bool, usize, &str)> = messages
        .iter()
        .flat_map(|message| [&message.from, &message.to])
        .map(|name| sort_key(name))
        .collect();
    let column = |name: &str| {
        let at = names.iter().position(|known| *known == sort_key(name)).unwrap_or(0);
        MARGIN + COLUMN_WIDTH / 2 + at * COLUMN_WIDTH
    };

    // Each send and each receipt gets a row of its own, in time order.
    let mut events: Vec<(u64, usize, bool)> = Vec::new();
    for (at, message) in messages.iter().enumerate() {
        events.push((message.sent, at, false));
        events.extend(message.received.map(|received| (received, at, true)));
    }
    events.sort_unstable();
    let mut rows = vec![(0, None); messages.len()];
    for (row, (_, message, is_received)) in events.iter().enumerate() {
        let row_y = (row + 3) * ROW_HEIGHT;
        if *is_received { rows[*message].1 = Some(row_y) } else { rows[*message].0 = row_y }
    }

    let width = MARGIN + names.len() * COLUMN_WIDTH;
    let height = (events.len() + 4) * ROW_HEIGHT;
    let mut out =
        format!("<svg width=\"{width}\" height=\"{height}\" viewBox=\"0 0 {width} {height}\">\n");
    let mut draw = |text: std::fmt::Arguments<'_>| {
        // Writing to a `String` cannot fail.
        let _written = out.write_fmt(text);
    };

    for (.., name) in &names {
        let x = column(name);
        let name = escape(name);
        draw(format_args!(
            "<text class=\"name\" x=\"{x}\" y=\"{ROW_HEIGHT}\">{name}</text><path class=\"life\" d=\"M{x} {}V{height}\"/>\n",
            ROW_HEIGHT + 8
        ));
    }

    for (message, (sent, received)) in messages.iter().zip(&rows) {
        let from = column(&message.from);
        let to = column(&message.to);
        let text: String = message.text.chars().take(TOOLTIP_CHARS_MAX).collect();
        let title = escape(&text);
        let word = escape(&message.word);
        let at = escape(&format_time(Clock::Nanoseconds, message.sent));

        // A lost message ends halfway, with a cross.
        let (class, x, y) = match received {
            Some(received) => ("arrow", to, *received),
            None => ("arrow lost", from.midpoint(to), sent + ROW_HEIGHT / 2),
        };
        let head = if x >= from { x.saturating_sub(6) } else { x + 6 };
        let end = match received {
            Some(_) => format!("M{head} {}L{x} {y}L{head} {}", y.saturating_sub(3), y + 3),
            None => format!("M{} {}l6 6m0 -6l-6 6", x.saturating_sub(3), y.saturating_sub(3)),
        };
        let middle = from.midpoint(x);
        let label_y = sent.midpoint(y).saturating_sub(2);
        draw(format_args!(
            "<g class=\"{class}\"><title>{title}</title><text class=\"when\" x=\"4\" y=\"{sent}\">{at}</text>\
             <path d=\"M{from} {sent}L{x} {y}{end}\"/><text x=\"{middle}\" y=\"{label_y}\">{word}</text></g>\n"
        ));
    }
    out + "</svg>\n"
}

/// Sorts nodes before clients, and each group numerically, so that n2 precedes n10.
fn sort_key(name: &str) -> (bool, usize, &str) {
    let digits = name.trim_start_matches(|ch: char| !ch.is_ascii_digit());
    (name.starts_with('c'), digits.parse().unwrap_or(0), name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renders_messages_with_escaped_text() {
        let message = |to: &str, received| Message {
            from: "c1".to_owned(),
            to: to.to_owned(),
            sent: 5,
            received,
            word: "<b>".to_owned(),
            text: "{}".to_owned(),
        };
        let drawn = html(&[message("n10", Some(7)), message("n2", None)]);
        assert!(drawn.contains("&lt;b&gt;") && !drawn.contains("<b>"), "{drawn}");
        assert_eq!(drawn.matches("arrow lost").count(), 1);
        let offset_of = |name: &str| drawn.find(&format!(">{name}</text>")).unwrap();
        assert!(offset_of("n2") < offset_of("n10") && offset_of("n10") < offset_of("c1"));
        assert_eq!(html(&[]), "");
    }
}
