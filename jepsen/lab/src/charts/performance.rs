//! Plots a run's latency and throughput over time as SVG, with the faults shaded.
//!
//! Only the load phase is plotted. Clients are mostly idle before and after it, which would look
//! like an outage.
//!
//! Each fault is labelled with its longest gap between two successful operations. If the fault hit
//! the leader, that gap is the failover time that clients saw.
//!
//! Points are merged per pixel and throughput is bucketed, so the file size does not grow with the
//! number of operations.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use sixbells_checker::{
    faults,
    faults::FaultInterval,
    history::{Clock, Event, EventType, Process},
};

use super::svg::Svg;

const WIDTH: f64 = 1100.0;
const HEIGHT: f64 = 420.0;
// The edges of the plot area.
const LEFT: f64 = 70.0;
const RIGHT: f64 = WIDTH - 25.0;
const TOP: f64 = 90.0;
const BOTTOM: f64 = HEIGHT - 35.0;
/// The space that a fault's label needs. A fault without that much space only has a tooltip.
const LABEL_WIDTH: f64 = 125.0;

const MILLISECOND: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MILLISECOND;
const BUCKETS_MAX: u64 = 400;
/// The labels of the logarithmic latency axis.
const DECADES: [&str; 6] = ["0.1 ms", "1 ms", "10 ms", "100 ms", "1 s", "10 s"];
const OUTCOMES: [EventType; 3] = [EventType::Ok, EventType::Fail, EventType::Info];

const STYLE: &str = "svg{font:12px system-ui,sans-serif;color:#1c1f25}text,rect{fill:currentColor}\
    path{fill:none;stroke:currentColor}.paper{color:#fff}.grid{color:#e2dfd7}\
    .title{font-size:16px;font-weight:600}.middle{text-anchor:middle}.end{text-anchor:end}\
    .band{color:#585da0;opacity:.13}.fault{color:#585da0}.ok{color:#3d6ca6}.fail{color:#c4183c}\
    .info{color:#dd8a00}.points{stroke-width:3;stroke-linecap:round;opacity:.75}";

/// A completed operation. Times are in nanoseconds.
#[derive(Debug)]
struct Sample {
    start: u64,
    end: u64,
    outcome: EventType,
}

/// The data of both plots.
#[derive(Debug)]
pub(crate) struct Plots {
    /// Ordered by completion time.
    samples: Vec<Sample>,
    faults: Vec<FaultInterval>,
    /// The start of the time axis, on the history's clock.
    start: u64,
    /// The length of the time axis, in nanoseconds.
    span: u64,
}

impl Plots {
    pub(crate) fn new(events: &[Event], load_phase: Range<u64>) -> Self {
        let mut in_flight = BTreeMap::new();
        let mut samples = Vec::new();
        for event in events {
            let (Process::Client(process), Some(time)) = (event.process, event.time) else {
                continue;
            };
            if event.event_type == EventType::Invoke {
                in_flight.insert(process, time);
            } else if let Some(start) = in_flight.remove(&process) {
                samples.push(Sample { start, end: time, outcome: event.event_type });
            }
        }
        samples.retain(|sample| load_phase.contains(&sample.start));
        samples.sort_by_key(|sample| sample.end);
        let last_event = events.iter().filter_map(|event| event.time).max().unwrap_or(0);
        let start = load_phase.start;
        let span = load_phase.end.min(last_event).saturating_sub(start).max(SECOND);
        Self { samples, faults: faults::intervals(events, Clock::Nanoseconds), start, span }
    }

    /// Plots each operation's latency at the time when it started.
    pub(crate) fn latency(&self) -> String {
        let title = "Latency of each operation";
        let mut svg = self.frame(title, &DECADES.map(str::to_owned));
        for outcome in OUTCOMES {
            let mut points = BTreeSet::new();
            for sample in self.samples.iter().filter(|sample| sample.outcome == outcome) {
                let latency = sample.end.saturating_sub(sample.start) as f64;
                let decades = (latency / (MILLISECOND / 10) as f64).log10();
                let y = y(decades / (DECADES.len() - 1) as f64);
                points.insert(format!("M{:.0},{y:.0}h0", self.x(sample.start)));
            }
            svg.path(&format!("points {}", outcome.name()), &String::from_iter(points));
        }
        svg.finish(WIDTH, HEIGHT, title)
    }

    /// Plots the rate at which operations completed.
    pub(crate) fn throughput(&self) -> String {
        let bucket = round_up(self.span / BUCKETS_MAX).max(100 * MILLISECOND);
        let series = OUTCOMES.map(|outcome| self.rates(outcome, bucket));
        let peak = series.iter().flatten().copied().fold(1.0, f64::max);
        let step = round_numbers().find(|step| *step as f64 * 6.0 >= peak).unwrap_or(1) as f64;
        let top = (peak / step).ceil() * step;
        let ticks = (0..=6).map(|tick| f64::from(tick) * step).filter(|tick| *tick <= top);
        let labels: Vec<_> = ticks.map(|tick| tick.to_string()).collect();
        let title = format!("Operations per second, in {} ms buckets", bucket / MILLISECOND);
        let mut svg = self.frame(&title, &labels);
        for (outcome, rates) in OUTCOMES.iter().zip(&series).rev() {
            let mut path = format!("M{LEFT},{BOTTOM}");
            for (index, rate) in (1..).zip(rates) {
                path +=
                    &format!("V{:.1}H{:.1}", y(rate / top), self.x(self.start + index * bucket));
            }
            svg.path(outcome.name(), &path);
        }
        svg.finish(WIDTH, HEIGHT, &title)
    }

    /// Completions per second, in consecutive buckets of `bucket` nanoseconds. A partial last
    /// bucket is omitted, because it would show a false drop.
    fn rates(&self, outcome: EventType, bucket: u64) -> Vec<f64> {
        (0..self.span / bucket)
            .map(|index| {
                let from = self.start + index * bucket;
                let samples = self.completed(from, from + bucket);
                let count = samples.iter().filter(|sample| sample.outcome == outcome).count();
                count as f64 * SECOND as f64 / bucket as f64
            })
            .collect()
    }

    fn completed(&self, from: u64, to: u64) -> &[Sample] {
        let rest = &self.samples[self.samples.partition_point(|sample| sample.end < from)..];
        &rest[..rest.partition_point(|sample| sample.end < to)]
    }

    /// The longest time between `from` and `to` in which no operation succeeded.
    fn longest_gap(&self, from: u64, to: u64) -> u64 {
        let successes = self.completed(from, to).iter().filter(|s| s.outcome == EventType::Ok);
        let mut previous = from;
        let mut longest = 0;
        for time in successes.map(|sample| sample.end).chain([to]) {
            longest = longest.max(time.saturating_sub(previous));
            previous = time;
        }
        longest
    }

    fn end(&self) -> u64 {
        self.start + self.span
    }

    fn x(&self, time: u64) -> f64 {
        LEFT + (RIGHT - LEFT) * time.saturating_sub(self.start).min(self.span) as f64
            / self.span as f64
    }

    /// Draws everything except the data. `labels` are spread evenly up the vertical axis.
    fn frame(&self, title: &str, labels: &[String]) -> Svg {
        let mut svg = Svg::with_style(STYLE);
        svg.rect("paper", 0.0..WIDTH, 0.0..HEIGHT, "");
        svg.text("title", LEFT, 28.0, title);
        let legend =
            [(370.0, "ok"), (315.0, "fail (no effect)"), (185.0, "info (outcome unknown)")];
        for (outcome, (offset, label)) in OUTCOMES.iter().zip(legend) {
            let x = RIGHT - offset;
            svg.rect(outcome.name(), x..x + 10.0, 18.0..28.0, "");
            svg.text("", x + 15.0, 28.0, label);
        }
        for (index, label) in labels.iter().enumerate() {
            let y = y(index as f64 / (labels.len() - 1) as f64);
            svg.path("grid", &format!("M{LEFT},{y:.1}H{RIGHT}"));
            svg.text("end", LEFT - 8.0, y + 4.0, label);
        }
        let step = round_up(self.span / 18).max(SECOND);
        for time in (self.start.div_ceil(step)..=self.end() / step).map(|tick| tick * step) {
            svg.path("grid", &format!("M{:.1},{TOP}V{BOTTOM}", self.x(time)));
            svg.text("middle", self.x(time), BOTTOM + 18.0, &format!("{} s", time / SECOND));
        }
        self.draw_faults(&mut svg);
        svg
    }

    fn draw_faults(&self, svg: &mut Svg) {
        if self.faults.is_empty() {
            svg.text("fault", LEFT, TOP - 10.0, "no faults were injected");
        }
        let mut free_from = 0.0;
        for fault in &self.faults {
            let to = fault.to.unwrap_or(u64::MAX).min(self.end());
            let mut lines = vec![fault.name.clone()];
            if to > fault.from {
                let gap = self.longest_gap(fault.from, to) / MILLISECOND;
                lines.extend([fault.detail.clone(), format!("longest gap {gap} ms")]);
            }
            let left = self.x(fault.from);
            svg.rect("band", left..self.x(to), TOP - 48.0..BOTTOM, &lines.join(", "));
            if (free_from..WIDTH - LABEL_WIDTH).contains(&left) {
                for (line, offset) in lines.iter().zip([34.0, 20.0, 6.0]) {
                    svg.text("fault", left + 4.0, TOP - offset, line);
                }
                free_from = left + LABEL_WIDTH;
            }
        }
    }
}

/// The vertical position of a fraction of the axis.
fn y(fraction: f64) -> f64 {
    BOTTOM - (BOTTOM - TOP) * fraction.clamp(0.0, 1.0)
}

/// 1, 2, 5, 10, 20, 50 and so on.
fn round_numbers() -> impl Iterator<Item = u64> {
    (0..19).flat_map(|exponent| [1, 2, 5].map(|digit| digit * 10_u64.pow(exponent)))
}

fn round_up(value: u64) -> u64 {
    round_numbers().find(|round| *round >= value).unwrap_or(value)
}

#[cfg(test)]
mod tests {
    use sixbells_checker::history::Value;

    use super::*;

    #[test]
    fn failover_time_can_be_read_from_both_plots() {
        let client = Process::Client(0);
        let events = [
            (0, client, EventType::Invoke, "write"),
            (10, client, EventType::Ok, "write"),
            (1_000, Process::Nemesis, EventType::Info, "kill"),
            (1_100, client, EventType::Invoke, "write"),
            (1_200, client, EventType::Info, "write"),
            (1_600, client, EventType::Invoke, "write"),
            (1_700, client, EventType::Ok, "write"),
            (2_000, Process::Nemesis, EventType::Info, "restart"),
        ];
        let events = events.map(|(ms, process, event_type, f)| Event {
            time: Some(ms * MILLISECOND),
            ..Event::new(process, event_type, f, Value::Nil)
        });
        let plots = Plots::new(&events, 0..u64::MAX);
        assert_eq!(plots.rates(EventType::Ok, SECOND / 2), [2.0, 0.0, 0.0, 2.0]);
        let unknown = format!("info' d='M{:.0},{:.0}h0'", plots.x(1_100 * MILLISECOND), y(0.6));
        assert!(plots.latency().contains(&unknown));
        for svg in [plots.latency(), plots.throughput()] {
            assert!(svg.contains("class='band'") && svg.contains(">longest gap 700 ms<"), "{svg}");
        }
    }

    #[test]
    fn set_up_and_final_reads_are_not_plotted() {
        let operation = |ms: u64| {
            [EventType::Invoke, EventType::Ok].map(|event_type| Event {
                time: Some(ms * MILLISECOND),
                ..Event::new(Process::Client(0), event_type, "read", Value::Nil)
            })
        };
        let events = [100, 3_500, 4_500, 9_000].map(operation).concat();
        let plots = Plots::new(&events, 3 * SECOND..5_200 * MILLISECOND);
        assert_eq!(plots.rates(EventType::Ok, SECOND), [1.0, 1.0]);
        assert_eq!(plots.samples.len(), 2);
        let svg = plots.throughput();
        assert!(svg.contains(">3 s<") && !svg.contains(">2 s<") && !svg.contains(">6 s<"), "{svg}");
    }

    #[test]
    fn an_empty_history_has_valid_plots() {
        let plots = Plots::new(&[], 0..u64::MAX);
        for svg in [plots.latency(), plots.throughput()] {
            assert!(svg.contains("no faults were injected") && !svg.contains("NaN"), "{svg}");
        }
    }
}
