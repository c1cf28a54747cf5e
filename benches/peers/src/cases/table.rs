//! Collects the samples of all rounds, and formats them as a Markdown table.

use sixbells_gauge::median;

/// How a column combines the rounds. Elections and starvation must not vanish in a median.
#[derive(Clone, Copy)]
pub(super) enum Combine {
    Median,
    Sum,
    Min,
    Max,
}

impl Combine {
    fn apply(self, values: impl Iterator<Item = f64>) -> f64 {
        match self {
            Self::Median => median(values).unwrap_or(f64::NAN),
            Self::Sum => values.sum(),
            Self::Min => values.fold(f64::NAN, f64::min),
            Self::Max => values.fold(f64::NAN, f64::max),
        }
    }
}

pub(super) struct Column {
    pub(super) heading: &'static str,
    pub(super) decimals: usize,
    pub(super) combine: Combine,
}

/// The errors during one sample.
#[derive(Default)]
pub(super) struct Errors {
    pub(super) count: usize,
    pub(super) first: Option<String>,
}

impl Errors {
    pub(super) fn add(&mut self, message: String) {
        self.count += 1;
        self.first.get_or_insert(message);
    }
}

pub(super) struct Sample {
    /// One figure for each [`Column`].
    pub(super) figures: Vec<f64>,
    pub(super) errors: Errors,
}

struct Row {
    size: usize,
    system: String,
    samples: Vec<Sample>,
}

pub(super) struct Table {
    size_heading: &'static str,
    columns: &'static [Column],
    rows: Vec<Row>,
}

impl Table {
    pub(super) fn new(size_heading: &'static str, columns: &'static [Column]) -> Self {
        Self { size_heading, columns, rows: Vec::new() }
    }

    /// Prints and stores a sample.
    pub(super) fn record(&mut self, size: usize, system: &str, sample: Sample) {
        let new = Row { size, system: system.to_owned(), samples: vec![sample] };
        println!("{}", self.format(&new));
        if let Some(error) = &new.samples[0].errors.first {
            println!("first error: {error}");
        }

        match self.rows.iter_mut().find(|row| row.size == size && row.system == system) {
            Some(row) => row.samples.extend(new.samples),
            None => self.rows.push(new),
        }
    }

    pub(super) fn header(&self) -> String {
        let headings: Vec<&str> = self.columns.iter().map(|column| column.heading).collect();
        format!("| {} | System | {} | Errors |", self.size_heading, headings.join(" | "))
    }

    pub(super) fn markdown(&self) -> String {
        let rule = format!("|--:|---|{}--:|", "--:|".repeat(self.columns.len()));
        let mut lines = vec![self.header(), rule];
        lines.extend(self.rows.iter().map(|row| self.format(row)));
        lines.join("\n")
    }

    fn format(&self, Row { size, system, samples }: &Row) -> String {
        let mut cells = Vec::new();
        for (index, &Column { decimals, combine, .. }) in self.columns.iter().enumerate() {
            let figure = combine.apply(samples.iter().map(|sample| sample.figures[index]));
            cells.push(format!("{figure:.decimals$}"));
        }
        let errors: usize = samples.iter().map(|sample| sample.errors.count).sum();
        format!("| {size} | {system} | {} | {errors} |", cells.join(" | "))
    }
}
