//! A minimal SVG writer for the lab's charts. It escapes all text; CSS classes do the styling.

use std::ops::Range;

use sixbells_checker::page::escape;

#[derive(Debug, Default)]
pub(crate) struct Svg(String);

impl Svg {
    /// Starts a standalone image, which needs its own style sheet.
    pub(crate) fn with_style(css: &str) -> Self {
        Self(format!("<style>{css}</style>\n"))
    }

    /// Draws a rectangle that is always wide enough to see. `tooltip` may be empty.
    pub(crate) fn rect(&mut self, class: &str, x: Range<f64>, y: Range<f64>, tooltip: &str) {
        self.0 += &format!(
            "<rect class='{class}' x='{:.1}' y='{:.1}' width='{:.1}' height='{:.1}'>",
            x.start,
            y.start,
            (x.end - x.start).max(1.5),
            y.end - y.start
        );
        if !tooltip.is_empty() {
            self.0 += &format!("<title>{}</title>", escape(tooltip));
        }
        self.0 += "</rect>\n";
    }

    pub(crate) fn text(&mut self, class: &str, x: f64, y: f64, text: &str) {
        self.0 += &format!("<text class='{class}' x='{x:.1}' y='{y:.1}'>{}</text>\n", escape(text));
    }

    pub(crate) fn path(&mut self, class: &str, commands: &str) {
        self.0 += &format!("<path class='{class}' d='{commands}'/>\n");
    }

    /// Returns the `<svg>` element. `label` describes it to screen readers.
    pub(crate) fn finish(self, width: f64, height: f64, label: &str) -> String {
        format!(
            "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {width} {height}' role='img' \
             aria-label='{}'>\n{}</svg>\n",
            escape(label),
            self.0
        )
    }
}
