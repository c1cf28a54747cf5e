//! Tests what the status page shows and how it reacts to input.
//!
//! Each test starts its own browser. Most finish by checking that the browser logged no errors and
//! sent requests only to the node.

use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::{
    chromium::{self, Tab},
    fixtures::{self, ClusterFixture, MALICIOUS_TEXT},
    mock_node::{Behavior, MockNode},
};

/// Runs one browser at a time, because concurrent browsers would only slow each other down.
static BROWSER_LOCK: Mutex<()> = Mutex::new(());

/// An open status page, and the mock node that it polls.
struct StatusPage {
    tab: Tab,
    node: MockNode,
    _browser_guard: MutexGuard<'static, ()>,
}

/// Starts a mock node that serves `cluster`, and opens its status page.
fn open(cluster: &ClusterFixture, dark: bool) -> StatusPage {
    let browser = chromium::find().expect("install chromium or google-chrome to run this test");
    let guard = BROWSER_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let node = MockNode::start(cluster.response.clone());
    let tab = Tab::visit(&browser, &node.url(), &verdict_contains(&cluster.verdict), dark);
    StatusPage { tab, node, _browser_guard: guard }
}

/// Returns a JavaScript expression that tests whether the page's verdict contains `verdict`.
fn verdict_contains(verdict: &str) -> String {
    format!("document.querySelector('#verdict')?.textContent.includes({verdict:?})")
}

impl StatusPage {
    /// Switches the mock node to `cluster`, and waits until the page shows it.
    fn show(&mut self, cluster: &ClusterFixture) {
        self.node.set_behavior(Behavior::Respond(cluster.response.clone()));
        // The page refreshes as soon as its tab becomes visible, which saves waiting for a poll.
        self.tab.evaluate("document.dispatchEvent(new Event('visibilitychange'))");
        self.tab.wait(&verdict_contains(&cluster.verdict));
        self.tab.wait_for_repaint();
    }

    fn rows(&mut self) -> Vec<String> {
        let rows = "[...document.querySelectorAll('#members tr')].map((row) => row.innerText)";
        let rows = self.tab.evaluate(rows);
        rows.as_array().unwrap().iter().map(|row| row.as_str().unwrap().to_owned()).collect()
    }

    /// Asserts that the browser logged no errors and sent no requests to other hosts.
    fn assert_clean(&mut self) {
        self.tab.wait_for_repaint();
        assert!(self.tab.errors.is_empty(), "{:?}", self.tab.errors);
        let url = self.node.url();
        let is_local = |request: &String| request.starts_with(&url) || request.starts_with("data:");
        assert!(self.tab.requests.iter().all(is_local), "{:?}", self.tab.requests);
    }
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn healthy_cluster_shows_verdict_and_statistics() {
    let mut page = open(&fixtures::healthy(), false);
    assert_eq!(
        page.tab.text("#verdict"),
        "Healthy: node 2 is the leader, 3 of 3 members responded."
    );
    assert_eq!(page.tab.text("#cluster"), "bank");
    assert_eq!(page.tab.evaluate("document.title"), "bank: healthy");
    assert_eq!(page.tab.evaluate("document.querySelector('#trouble').checkVisibility()"), false);
    let rows = page.rows();
    assert_eq!(rows.len(), 3);
    for figure in ["10.0.0.1:7001", "follower", "1,204", "0.41 ms", "0.8 ms", "82 GB", "none"] {
        assert!(rows[0].contains(figure), "{figure}: {}", rows[0]);
    }
    assert!(rows[1].contains("leader"), "{}", rows[1]);
    assert_eq!(page.tab.text("#elections"), "None in the last 2 min.");
    let charts = page.tab.text("#charts");
    assert!(charts.contains("Between 1,000 and 1,119, on average 1,060."), "{charts}");
    assert!(charts.contains("The p50 was at most 0.59 ms, the p99 at most 2.9 ms."), "{charts}");
    let mut paths = page.node.requested_paths();
    paths.sort_unstable();
    paths.dedup();
    assert_eq!(paths, ["/", "/page.css", "/page.js", "/why?json"]);
    page.assert_clean();
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn eventual_mode_does_not_report_missing_leader() {
    let mut page = open(&fixtures::eventual(), false);
    assert_eq!(
        page.tab.text("#standing"),
        "2 of 3 members responded. 17 operations are still tentative."
    );
    let rows = page.rows();
    for figure in ["accepting writes", "4,201", "17", "node 3, 72 s"] {
        assert!(rows[0].contains(figure), "{figure}: {}", rows[0]);
    }
    assert!(rows[2].contains("unreachable") && rows[2].contains("timed out"), "{}", rows[2]);
    let charts = "document.querySelector('#charts').checkVisibility()";
    assert_eq!(page.tab.evaluate(charts), false);
    page.show(&fixtures::healthy());
    assert!(page.rows()[1].contains("leader"));
    assert_eq!(page.tab.evaluate(charts), true);
    page.assert_clean();
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn likeliest_cause_is_shown_first_with_evidence_and_remedy() {
    let mut page = open(&fixtures::one_down(), false);
    assert_eq!(page.tab.text("#verdict"), "Node 3 does not run, or its machine is down.");
    assert_eq!(page.tab.text("#standing"), "Node 1 is the leader. Members responding: 2 of 3.");
    let first = page.tab.text(".finding");
    for part in [
        "Start node 3 again.",
        "node 2 to node 3: Connection refused",
        "docs/runbook.md#member-down",
    ] {
        assert!(first.contains(part), "{part}: {first}");
    }
    assert!(page.tab.text(".finding + .finding").contains("Free room on the disk of node 1."));
    // The findings appear above the member table, whose last row reports the same failure.
    let findings_above_table = "document.querySelector('#findings').getBoundingClientRect().bottom
        < document.querySelector('#members').getBoundingClientRect().top";
    assert_eq!(page.tab.evaluate(findings_above_table), true);
    let rows = page.rows();
    assert!(rows[0].contains("no room for a snapshot"), "{}", rows[0]);
    for part in ["unreachable", "88,012", "Connection refused"] {
        assert!(rows[2].contains(part), "{part}: {}", rows[2]);
    }
    let elections = page.tab.text("#elections");
    assert!(elections.contains("39 s ago"), "{elections}");
    assert!(
        elections.ends_with("Node 1 was elected in term 5, after 2 s without a leader."),
        "{elections}"
    );
    page.assert_clean();
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn unhealthy_cluster_without_findings_is_not_shown_as_healthy() {
    let mut page = open(&fixtures::leaderless(), false);
    assert!(
        page.tab.text("#standing").starts_with("Writes and linearizable reads are unavailable")
    );
    let elections = page.tab.text("#elections");
    assert!(
        elections.contains("No leader for 10 s. 2 elections produced no leader."),
        "{elections}"
    );
    page.show(&fixtures::two_leaders());
    let rows = page.rows();
    assert!(rows[0].contains("leader (no quorum)"), "{}", rows[0]);
    assert!(rows[3].contains("leader") && !rows[3].contains("no quorum"), "{}", rows[3]);
    page.show(&fixtures::bootstrapping());
    assert!(page.rows()[2].contains("unreachable"));
    page.assert_clean();
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn malicious_text_is_escaped() {
    let mut page = open(&fixtures::malicious(), false);
    let injected_elements =
        "document.querySelectorAll('body img, body script, body b:not(.values b)').length";
    assert_eq!(page.tab.evaluate(injected_elements), 0);
    assert!(page.tab.evaluate("document.title").as_str().unwrap().contains("<img"));
    let escaped = MALICIOUS_TEXT.replace('\u{202e}', "\\u202e").replace('\0', "\\u0000");
    for selector in
        ["#cluster", "#verdict", ".next", ".evidence", ".finding code", "#members tr + tr .notes"]
    {
        let text = page.tab.text(selector);
        assert!(text.contains(&escaped), "{selector}: {text}");
    }
    page.assert_clean();
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn page_is_greyed_out_while_node_is_unreachable() {
    let healthy = fixtures::healthy();
    let mut page = open(&healthy, false);
    let grey = "getComputedStyle(document.querySelector('main')).filter";
    assert_eq!(page.tab.evaluate(grey), "none");
    page.node.set_behavior(Behavior::Disconnect);
    page.tab.wait(&verdict_contains("No response from node 1 since "));
    assert!(
        page.tab
            .text("#standing")
            .starts_with("The node is unreachable or is refusing connections.")
    );
    assert_eq!(page.tab.evaluate(grey), "grayscale(1)");
    assert_eq!(page.rows().len(), 3);
    page.show(&healthy);
    assert_eq!(page.tab.evaluate(grey), "none");
    assert_eq!(page.tab.text("#standing"), "");
    // The browser itself logs an error for each failed request.
    let failed = |error: &String| error.contains("Failed to load resource");
    assert!(page.tab.errors.iter().all(failed), "{:?}", page.tab.errors);
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn request_to_hung_node_is_sent_once_and_times_out() {
    let mut page = open(&fixtures::healthy(), false);
    page.node.set_behavior(Behavior::Hang);
    page.tab.wait("document.querySelector('#age').textContent.endsWith('(8 s ago)')");
    assert_eq!(page.node.requested_paths(), ["/why?json"]);
    page.tab.wait(&verdict_contains("No response from node 1 since "));
    assert!(page.tab.text("#standing").starts_with("The request timed out after 10 s."));
    page.show(&fixtures::healthy());
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn refresh_preserves_selection_focus_and_scroll_position() {
    let mut cluster = fixtures::one_down();
    let mut page = open(&cluster, false);
    page.tab.resize(1440, 400);
    page.tab.evaluate(
        "document.querySelector('.plot').focus({ preventScroll: true });
        getSelection().selectAllChildren(document.querySelector('#members td:nth-child(5)'));
        scrollTo(0, 150);",
    );
    cluster.response["reports"][0]["status"]["applied"]["index"] = 31_204.into();
    page.node.set_behavior(Behavior::Respond(cluster.response));
    page.tab.wait("document.querySelector('#members').textContent.includes('31,204')");
    assert_eq!(page.tab.evaluate("getSelection().toString()"), "31,204");
    assert_eq!(page.tab.evaluate("document.activeElement.className"), "plot");
    assert_eq!(page.tab.evaluate("scrollY"), 150);
    page.assert_clean();
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn charts_support_keyboard_and_mouse() {
    let mut page = open(&fixtures::healthy(), false);
    page.tab.press("Tab");
    assert_eq!(page.tab.evaluate("document.activeElement.getAttribute('role')"), "slider");
    page.tab.press("ArrowLeft");
    page.tab.press("ArrowLeft");
    let value_text = page.tab.evaluate("document.activeElement.getAttribute('aria-valuetext')");
    assert!(value_text.as_str().unwrap().contains("1,117"), "{value_text}");
    assert!(page.tab.text(".values").contains("2 s ago"));
    page.tab.press("Escape");
    assert!(page.tab.text(".values").contains("now"));
    page.tab.click(".chart + .chart .plot");
    let values = page.tab.text(".chart + .chart .values");
    assert!(values.contains("0.59 ms") && values.contains(" s ago"), "{values}");
    page.assert_clean();
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn page_does_not_overflow_narrow_windows() {
    let mut page = open(&fixtures::healthy(), false);
    for cluster in fixtures::all() {
        page.show(&cluster);
        for width in [320, 360, 800, 1200] {
            page.tab.resize(width, 740);
            page.tab.wait_for_repaint();
            let overflow =
                "Math.max(...[document.documentElement, document.querySelector('#members-part')]
                .map((part) => part.scrollWidth - part.clientWidth))";
            assert_eq!(page.tab.evaluate(overflow), 0, "{} at {width} pixels", cluster.verdict);
        }
    }
    page.assert_clean();
}

/// JavaScript that returns the lowest contrast ratio of any visible text, along with that text.
const LOWEST_CONTRAST_JS: &str = "(() => {
    const light = (colour) => {
        const parts = colour.match(/[\\d.]+/g).slice(0, 3).map((part) => part / 255);
        const [r, g, b] = parts.map((part) => (part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4));
        return 0.2126 * r + 0.7152 * g + 0.0722 * b;
    };
    const groundOf = (place) => {
        const ground = getComputedStyle(place).backgroundColor;
        return ground === 'rgba(0, 0, 0, 0)' ? groundOf(place.parentElement) : ground;
    };
    const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
    let faintest = [21, ''];
    while (texts.nextNode()) {
        const place = texts.currentNode.parentElement;
        if (!texts.currentNode.data.trim() || !place.checkVisibility()) continue;
        const [less, more] = [light(getComputedStyle(place).color), light(groundOf(place))].sort((a, b) => a - b);
        const contrast = (more + 0.05) / (less + 0.05);
        if (contrast < faintest[0]) faintest = [contrast, texts.currentNode.data];
    }
    return faintest;
})()";

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn text_has_sufficient_contrast_in_light_and_dark_themes() {
    let mut backgrounds = Vec::new();
    for dark in [false, true] {
        let mut page = open(&fixtures::healthy(), dark);
        backgrounds
            .push(page.tab.evaluate("getComputedStyle(document.documentElement).backgroundColor"));
        for cluster in fixtures::all() {
            page.show(&cluster);
            let lowest_contrast = page.tab.evaluate(LOWEST_CONTRAST_JS);
            assert!(lowest_contrast[0].as_f64().unwrap() >= 4.5, "{lowest_contrast}, dark: {dark}");
        }
        page.assert_clean();
        page.node.set_behavior(Behavior::Disconnect);
        page.tab.wait(&verdict_contains("No response from "));
        let lowest_contrast = page.tab.evaluate(LOWEST_CONTRAST_JS);
        assert!(
            lowest_contrast[0].as_f64().unwrap() >= 4.5,
            "{lowest_contrast}, grey and dark: {dark}"
        );
    }
    assert_ne!(backgrounds[0], backgrounds[1]);
}
