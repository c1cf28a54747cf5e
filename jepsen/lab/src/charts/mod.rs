//! SVG charts for the reports.

pub(crate) mod performance;
pub(crate) mod svg;
