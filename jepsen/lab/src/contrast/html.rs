//! The HTML components shared by both contrast pages. Pages have no scripts and load nothing.

use sixbells_checker::page::escape;

use super::{Finding, describe::capitalize};

const STYLE: &str = include_str!("page.css");

/// Wraps `body`, which must already be escaped, in a complete page.
pub(super) fn document(title: &str, replay: &str, body: &str) -> String {
    let title = escape(title);
    let replay = escape(replay);
    format!(
        "<!doctype html>\n<html lang='en'>\n<head>\n<meta charset='utf-8'>\n\
         <meta http-equiv='Content-Security-Policy' \
         content=\"default-src 'none'; style-src 'unsafe-inline'\">\n\
         <meta name='viewport' content='width=device-width'>\n<title>{title}</title>\n\
         <style>\n{STYLE}</style>\n</head>\n<body>\n\
         <header><h1>{title}</h1><code>{replay}</code></header>\n{body}</body>\n</html>\n"
    )
}

/// The verdict of the run.
pub(super) fn banner(finding: &Finding) -> String {
    let class = if *finding == Finding::AsExpected { "good" } else { "bad" };
    format!("<p class='verdict {class}'>{}</p>\n", escape(&capitalize(&finding.to_string())))
}

/// A chart with its legend, which consists of pairs of CSS class and label.
pub(super) fn figure(svg: &str, legend: &[(&str, &str)]) -> String {
    let mut out = format!("<figure class='panel'>{svg}<figcaption>");
    for (class, label) in legend {
        out += &format!("<span><i class='{class}'></i>{}</span>", escape(label));
    }
    out + "</figcaption></figure>\n"
}
