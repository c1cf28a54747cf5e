//! User interactions with the HTML report.
//!
//! Each test opens a fixture in its own browser, and finishes by checking that the page logged no
//! errors and made no network requests.

use std::io::Write;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::chromium::{self, Tab};
use crate::fixtures::{self, Fixture};

/// The time limits are generous because the test machine may be busy.
const LOAD_MS_MAX: f64 = 20_000.0;
const ACTION_MS_MAX: f64 = 4000.0;

/// Serializes browser startup, since concurrent browsers compete for the CPU.
static BROWSER_LOCK: Mutex<()> = Mutex::new(());

/// An open report and the temporary file that it was loaded from.
struct OpenPage {
    tab: Tab,
    _file: tempfile::NamedTempFile,
    _guard: MutexGuard<'static, ()>,
}

/// Renders a fixture to a temporary file and opens it in a new browser.
fn open(scene: &Fixture, dark: bool) -> OpenPage {
    let program = chromium::find().expect("install chromium or google-chrome to run this test");
    let guard = BROWSER_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let mut file = tempfile::Builder::new().suffix(".html").tempfile().unwrap();
    file.write_all(scene.html().as_bytes()).unwrap();
    let tab = Tab::open(&program, file.path(), dark);
    OpenPage { tab, _file: file, _guard: guard }
}

/// Asserts that the page logged no errors and requested only its own file.
fn assert_clean(tab: &mut Tab) {
    tab.wait_for_repaint();
    assert!(tab.errors.is_empty(), "{:?}", tab.errors);
    assert_eq!(tab.requests.len(), 1, "{:?}", tab.requests);
    assert!(tab.requests[0].starts_with("file://"), "{:?}", tab.requests);
}

/// Counts the distinct colours on the timeline canvas.
fn count_colours(tab: &mut Tab) -> u64 {
    let script = "(() => {
        const canvas = document.querySelector('#timeline');
        const { data } = canvas.getContext('2d').getImageData(0, 0, canvas.width, canvas.height);
        return new Set(new Uint32Array(data.buffer)).size;
    })()";
    tab.evaluate(script).as_u64().unwrap()
}

/// Returns the viewport coordinates of the first timeline pixel whose colour is that of the CSS
/// variable `colour`. Panics if there is none.
fn find_pixel(tab: &mut Tab, colour: &str) -> (f64, f64) {
    let point = tab.evaluate(&format!(
        "(() => {{
            const probe = document.createElement('b');
            probe.style.color = 'var(--{colour})';
            document.body.append(probe);
            const wanted = getComputedStyle(probe).color.match(/\\d+/g).map(Number);
            probe.remove();
            const canvas = document.querySelector('#timeline');
            canvas.scrollIntoView({{ block: 'center' }});
            const {{ data, width }} = canvas.getContext('2d').getImageData(0, 0, canvas.width, canvas.height);
            const box = canvas.getBoundingClientRect();
            for (let at = 0; at < data.length; at += 4) {{
                if (wanted.every((part, k) => data[at + k] === part))
                    return [box.x + at / 4 % width, box.y + Math.floor(at / 4 / width)];
            }}
            return null;
        }})()"
    ));
    (
        point[0].as_f64().expect("the timeline contains the colour"),
        point[1].as_f64().expect("the timeline contains the colour"),
    )
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn page_opens_at_violation_and_explains_it() {
    let OpenPage { mut tab, .. } = open(&fixtures::stale_read(), false);
    assert_eq!(tab.text("#verdict span"), "invalid");
    assert!(tab.text("#sentence").starts_with("process 4 read 17 (node 1, 90 ms to 93 ms), but"));
    assert!(tab.text("#facts").contains("10 operations"));
    assert_eq!(tab.evaluate("document.querySelectorAll('#culprits tr').length"), 3);
    assert!(
        tab.text("#culprits").contains("write 18") && tab.text("#culprits").contains("read → 17")
    );
    assert!(tab.text("#detail").contains("read → 17"), "{}", tab.text("#detail"));
    assert!(tab.text("#moments").contains("became leader of term 5"));
    assert!(tab.text("#moments").contains("partition majorities-ring"));
    assert!(count_colours(&mut tab) > 20, "the timeline is nearly blank");
    for drawn in ["ok", "read", "info", "fail", "culprit", "leader", "partition"] {
        find_pixel(&mut tab, drawn);
    }
    assert_clean(&mut tab);
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn page_emphasizes_anomaly_and_shows_whole_label() {
    let OpenPage { mut tab, .. } = open(&fixtures::brief_stale_read(), false);
    assert_eq!(tab.text("#sentence strong"), "stale read of key 7");
    assert_eq!(tab.text("#sentence mark"), "key 7");
    tab.evaluate(
        "window.labels = [];
        CanvasRenderingContext2D.prototype.fillText = (text) => labels.push(text);
        dispatchEvent(new Event('resize'))",
    );
    tab.wait_for_repaint();
    assert_eq!(tab.evaluate("labels.includes('7: read → 2004')"), true);
    assert_clean(&mut tab);
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn cycle_diagram_links_to_transactions() {
    let OpenPage { mut tab, .. } = open(&fixtures::write_skew(), true);
    assert!(tab.text(".cycle figcaption").contains("write skew"));
    assert!(tab.text(".cycle ol").contains("But T2 came before T1: T2 saw :y = []"));
    tab.click(".cycle li:nth-child(1) button");
    tab.wait("document.querySelector('#detail').textContent.includes('[:append :y 1]')");
    assert_clean(&mut tab);
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn page_is_navigable_by_mouse_and_touch() {
    let OpenPage { mut tab, .. } = open(&fixtures::long_run(2000), false);
    let zoomed_in = tab.text("#range");
    tab.click("#zoom-all");
    let whole = tab.text("#range");
    assert!(whole.starts_with("0 s to 1."), "{whole}");
    tab.click("#go");
    assert_eq!(tab.text("#range").len(), zoomed_in.len());
    assert_ne!(tab.text("#range"), whole);
    assert!(tab.text("#detail").contains("part of the violation"));
    tab.click("#culprits tr:nth-child(2) button");
    let second = tab.text("#culprits tr:nth-child(2) button");
    assert!(tab.text("#detail").contains(&second), "{second}");
    // Click an outlined operation on the timeline. The outline marks it as part of the violation.
    tab.press("Escape");
    let (x, y) = find_pixel(&mut tab, "culprit");
    tab.click_at(x + 3.0, y + 8.0);
    assert!(tab.text("#detail").contains("part of the violation"), "{}", tab.text("#detail"));
    // Clicking a step of the linearization selects its operation.
    tab.click("#steps .step:nth-child(3)");
    let step = tab.text("#steps .step[aria-selected=true] .act");
    assert!(tab.text("#detail .what").contains(step.trim_start_matches("! ")), "{step}");
    // The mouse wheel zooms.
    let before = tab.text("#range");
    let (x, y) = find_pixel(&mut tab, "ok");
    let wheel = |delta: i64| serde_json::json!({ "type": "mouseWheel", "x": x, "y": y, "deltaX": 0, "deltaY": delta });
    tab.call("Input.dispatchMouseEvent", &wheel(-120));
    tab.wait(&format!("document.querySelector('#range').textContent !== {before:?}"));
    // A pinch gesture zooms too.
    let before = tab.text("#range");
    for (kind, apart) in [("touchStart", 20.0), ("touchMove", 60.0), ("touchMove", 120.0)] {
        let points = [-apart, apart].map(|by| serde_json::json!({ "x": x + 200.0 + by, "y": y }));
        let touch = serde_json::json!({ "type": kind, "touchPoints": points });
        tab.call("Input.dispatchTouchEvent", &touch);
    }
    let end = serde_json::json!({ "type": "touchEnd", "touchPoints": [] });
    tab.call("Input.dispatchTouchEvent", &end);
    tab.wait(&format!("document.querySelector('#range').textContent !== {before:?}"));
    // Clicking an outcome filter toggles it.
    tab.click(".chip[data-outcome='0']");
    tab.wait_for_repaint();
    assert_eq!(tab.evaluate("document.querySelector('.chip').ariaPressed"), "false");
    assert_clean(&mut tab);
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn page_is_navigable_by_keyboard() {
    let OpenPage { mut tab, .. } = open(&fixtures::stale_read(), false);
    let focused = "document.activeElement.id || document.activeElement.className";
    // The first tab stop is a skip link to the timeline.
    tab.press("Tab");
    assert_eq!(tab.evaluate(focused), "skip");
    tab.press("Enter");
    tab.wait("document.activeElement.id === 'timeline'");
    let opened = tab.text("#range");
    tab.press("+");
    let closer = tab.text("#range");
    assert_ne!(opened, closer);
    tab.press("ArrowRight");
    assert_ne!(tab.text("#range"), closer);
    tab.press("0");
    assert!(tab.text("#range").starts_with("0 s to 12"), "{}", tab.text("#range"));
    tab.press("c");
    assert!(tab.text("#announce").starts_with("operation 1 of 3 in the violation"));
    tab.press("c");
    assert!(tab.text("#detail").contains("write 18"));
    tab.press("Shift+ArrowLeft");
    assert!(tab.text("#detail").contains("write 17"), "{}", tab.text("#detail"));
    tab.press("Shift+ArrowDown");
    assert!(
        tab.text("#announce").contains("process 3, cas [11 12], failed"),
        "{}",
        tab.text("#announce")
    );
    tab.press("?");
    assert_eq!(tab.evaluate("document.querySelector('#help').open"), true);
    tab.press("Escape");
    assert_eq!(tab.evaluate("document.querySelector('#help').open"), false);
    tab.press("/");
    assert_eq!(tab.evaluate(focused), "query");
    // Tab to the linearization, then move through it with the arrow keys.
    for _ in 0..20 {
        tab.press("Tab");
        if tab.evaluate(focused) == "steps" {
            break;
        }
    }
    assert_eq!(tab.evaluate(focused), "steps", "Tab never focuses the linearization");
    tab.press("ArrowDown");
    assert!(
        tab.evaluate("document.querySelector('#steps').getAttribute('aria-activedescendant')")
            .is_string()
    );
    assert_clean(&mut tab);
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn search_counts_and_selects_matches() {
    let OpenPage { mut tab, .. } = open(&fixtures::stale_read(), false);
    for (query, hits) in [
        ("17", "2 found"),
        ("1", "2 found"),
        ("7", "no match"),
        ("f:read", "4 found"),
        ("process:3", "2 found"),
        ("outcome:unknown", "1 found"),
        ("node:2", "1 found"),
        ("f:write 18", "1 found"),
        ("value:\"[11 12]\" outcome:failed", "1 found"),
    ] {
        tab.press("/");
        tab.evaluate("document.querySelector('#query').select()");
        tab.type_text(query);
        tab.wait(&format!("document.querySelector('#hits').textContent === {hits:?}"));
        tab.press("Escape");
    }
    tab.press("/");
    tab.type_text("f:read");
    tab.press("Enter");
    let first = tab.text("#detail");
    assert!(tab.text("#hits").contains(" of 4"), "{}", tab.text("#hits"));
    tab.press("Enter");
    assert_ne!(tab.text("#detail"), first);
    tab.press("Shift+Enter");
    assert_eq!(tab.text("#detail"), first);
    find_pixel(&mut tab, "match");
    assert_clean(&mut tab);
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn theme_follows_system_until_overridden() {
    let OpenPage { mut tab, .. } = open(&fixtures::stale_read(), true);
    let background = "getComputedStyle(document.documentElement).backgroundColor";
    let pixel = "[...document.querySelector('#timeline').getContext('2d').getImageData(2, 2, 1, 1).data].join()";
    let dark = (tab.evaluate(background), tab.evaluate(pixel));
    tab.click("#theme");
    let light = (tab.evaluate(background), tab.evaluate(pixel));
    assert_eq!(tab.text("#theme"), "Theme: light");
    assert!(dark.0 != light.0 && dark.1 != light.1, "{dark:?} {light:?}");
    tab.press("t");
    assert_eq!((tab.evaluate(background), tab.evaluate(pixel)), dark);
    // There must be no horizontal overflow at phone width.
    tab.resize(400, 800);
    tab.wait("document.querySelector('#timeline').clientWidth < 400");
    assert!(tab.evaluate("document.documentElement.scrollWidth").as_u64() <= Some(400));
    assert_clean(&mut tab);
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn untrusted_text_is_escaped() {
    let OpenPage { mut tab, .. } = open(&fixtures::untrusted_text(), false);
    for query in ["<script>", "very", "owned"] {
        tab.press("/");
        tab.type_text(query);
        tab.press("Enter");
        tab.press("Escape");
    }
    for key in ["c", "c", "c", "+", "0"] {
        tab.press(key);
    }
    assert_eq!(tab.evaluate("typeof globalThis.owned"), "undefined");
    assert_eq!(tab.evaluate("document.scripts.length + document.images.length"), 2);
    let shown = tab.text("#culprits");
    for text in ["</script><script>globalThis.owned = 1</script>", "<img src=x", "\\u202edrawkcab"]
    {
        assert!(shown.contains(text), "{shown}");
    }
    assert!(
        !tab.evaluate("document.body.innerText").to_string().contains('\u{202e}'),
        "a right-to-left override was not escaped"
    );
    // Defence in depth: even if escaping failed, the page rejects markup assigned to `innerHTML`.
    let injection = "(() => {
        const made = document.createElement('div');
        try { made.innerHTML = '<img src=x onerror=\"globalThis.owned = 1\">'; } catch { return 'refused'; }
        return 'taken';
    })()";
    assert_eq!(tab.evaluate(injection), "refused");
    tab.errors.clear();
    assert_clean(&mut tab);
}

/// Screen readers need landmarks, and an accessible name for every control.
#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn controls_have_accessible_roles_and_names() {
    let OpenPage { mut tab, .. } = open(&fixtures::stale_read(), false);
    let tree = tab.call("Accessibility.getFullAXTree", &serde_json::json!({}));
    let empty = Vec::new();
    let nodes = tree["nodes"].as_array().unwrap_or(&empty);
    let text = |node: &serde_json::Value, field: &str| {
        node[field]["value"].as_str().unwrap_or_default().to_owned()
    };
    let all: Vec<(String, String)> = nodes
        .iter()
        .filter(|node| node["ignored"] == false)
        .map(|node| (text(node, "role"), text(node, "name")))
        .collect();
    let named_roles =
        ["button", "searchbox", "link", "listbox", "option", "application", "region", "dialog"];
    let nameless: Vec<_> = all
        .iter()
        .filter(|(role, name)| named_roles.contains(&role.as_str()) && name.is_empty())
        .collect();
    assert!(nameless.is_empty(), "{nameless:?}");
    for role in ["banner", "main", "search", "complementary", "table", "status", "application"] {
        assert!(all.iter().any(|(known, _)| known == role), "there is no {role}: {all:?}");
    }
    assert_clean(&mut tab);
}

/// Runs a script and returns the milliseconds until the next frame has been painted.
fn time_action_ms(tab: &mut Tab, action: &str) -> f64 {
    let script = format!(
        "new Promise((yes) => {{
            const began = performance.now();
            {action};
            requestAnimationFrame(() => setTimeout(() => yes(performance.now() - began)));
        }})"
    );
    tab.evaluate(&script).as_f64().unwrap()
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn page_stays_responsive_with_100k_operations() {
    let OpenPage { mut tab, .. } = open(&fixtures::long_run(100_000), false);
    // Measure from the start of navigation, to exclude browser startup.
    let load = tab.evaluate("performance.getEntriesByType('navigation')[0].loadEventEnd");
    let load = load.as_f64().unwrap();
    assert!(tab.text("#facts").contains("100,000 operations"));
    let press = |key: &str| {
        format!(
            "document.dispatchEvent(new KeyboardEvent('keydown', {{ key: {key:?}, bubbles: true }}))"
        )
    };
    // The key handler expects an element as the event target.
    let press = |key: &str| press(key).replace("document.dispatch", "document.body.dispatch");
    let all = time_action_ms(&mut tab, &press("0"));
    let zoom = time_action_ms(&mut tab, &press("+"));
    assert!(count_colours(&mut tab) > 20);
    let search = "const query = document.querySelector('#query'); query.value = 'f:read 17'; \
                  document.querySelector('#search').requestSubmit()";
    let search = time_action_ms(&mut tab, search);
    tab.wait("document.querySelector('#hits').textContent.includes(' of ')");
    println!("load {load:.0} ms, all {all:.0} ms, zoom {zoom:.0} ms, search {search:.0} ms");
    assert!(load < LOAD_MS_MAX, "opening took {load} ms");
    for (what, took) in [("showing all", all), ("a zoom", zoom), ("a search", search)] {
        assert!(took < ACTION_MS_MAX, "{what} took {took} ms");
    }
    assert_clean(&mut tab);
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn thousands_of_processes_can_be_scrolled_and_filtered() {
    let OpenPage { mut tab, .. } = open(&fixtures::many_processes(5000), false);
    assert_eq!(tab.evaluate("document.querySelector('#only').ariaPressed"), "true");
    let short = tab.evaluate("document.querySelector('#scroller').scrollHeight");
    tab.click("#only");
    let tall = tab.evaluate("document.querySelector('#scroller').scrollHeight");
    assert!(tall.as_u64() > Some(100_000) && short.as_u64() < Some(1000), "{short} {tall}");
    tab.press("/");
    tab.type_text("process:2500");
    tab.press("Enter");
    let top = tab.evaluate("document.querySelector('#scroller').scrollTop");
    assert!(top.as_f64() > Some(50_000.0), "{top}");
    assert!(tab.text("#detail").contains("write 2500"));
    assert_clean(&mut tab);
}

/// The page must work without any operations or timestamps.
#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn empty_history_renders() {
    let OpenPage { mut tab, .. } = open(&fixtures::from_edn(""), false);
    assert_eq!(tab.text("#verdict span"), "unknown");
    for key in ["c", "+", "0", "n"] {
        tab.press(key);
    }
    assert_eq!(tab.evaluate("document.querySelector('#contradiction').hidden"), true);
    assert_clean(&mut tab);
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn untimed_history_shows_faults_and_event_positions() {
    let text = "{:process 0 :type :invoke :f :write :value 1}
        {:process :nemesis :type :info :f :start-partition :value :majority}
        {:process :nemesis :type :info :f :start-partition :value [:isolated {\"n1\" #{\"n2\"}}]}
        {:process 0 :type :ok :f :write :value 1}
        {:process :nemesis :type :info :f :kill :value {\"n3\" :killed}}
        {:process 1 :type :invoke :f :read :value nil}
        {:process :nemesis :type :info :f :stop-partition :value nil}
        {:process :nemesis :type :info :f :stop-partition :value :network-healed}
        {:process 1 :type :ok :f :read :value 1}";
    let OpenPage { mut tab, .. } = open(&fixtures::from_edn(text), false);
    let moments = tab.text("#moments");
    assert!(moments.contains("event 1event 7partition"), "{moments}");
    assert!(moments.contains("event 4the endkill"), "{moments}");
    assert!(tab.text("#facts").contains("1 node") && tab.text("#facts").contains("2 faults"));
    tab.press("/");
    tab.type_text("read");
    tab.press("Enter");
    let detail = tab.text("#detail");
    assert!(detail.contains("event 5") && detail.contains("after 3 events"), "{detail}");
    assert_clean(&mut tab);
}

#[test]
#[ignore = "needs Chromium: run by .ci/run"]
fn operation_details_show_extra_fields_and_process_name() {
    let text = r#"{:process :reader :type :invoke :f :read :value nil :time 1}
        {:process :writer :type :invoke :f :write :value 1 :time 2 :zone "<b>west</b>"}
        {:process :nemesis :type :info :f "n2 is leader" :time 3}
        {:process :writer :type :ok :f :write :value 1 :time 4 :tries 2}"#;
    let OpenPage { mut tab, .. } = open(&fixtures::from_edn(text), false);
    assert!(tab.text("#moments").contains("n2 is leader"));
    tab.press("/");
    tab.type_text("west process:writer");
    tab.press("Enter");
    let detail = tab.text("#detail");
    for row in ["processwriter", "zone\"<b>west</b>\"", "tries2"] {
        assert!(detail.contains(row), "{detail}");
    }
    assert_clean(&mut tab);
}

#[test]
#[cfg(all(unix, feature = "cli"))]
#[ignore = "needs Chromium: run by .ci/run"]
fn violation_of_a_custom_model_opens_at_the_operation_in_the_headline() {
    let sell_twenty = r#"while read -r request; do sold=${request##*:}; case $request in
        *init*) echo '{"state":0}' ;;
        *:20?) echo '{"states":[],"reason":"sold out"}' ;;
        *) echo "{\"states\":[$((${sold%?} + 1))]}" ;;
    esac; done"#;
    let history: String =
        (0..30).map(|id| format!("{{:f :buy :call {id} :return {}}}\n", id + 3)).collect();
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("model"), sell_twenty).unwrap();
    std::fs::write(folder.path().join("history"), history).unwrap();
    let run = std::process::Command::new(env!("CARGO_BIN_EXE_sixbells-checker"))
        .current_dir(&folder)
        .args(["check", "history", "--model-command", "sh model", "--html", "page.html"])
        .output()
        .unwrap();
    assert_eq!(run.status.code(), Some(1), "{run:?}");

    let program = chromium::find().expect("install chromium or google-chrome to run this test");
    let _guard = BROWSER_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let mut tab = Tab::open(&program, &folder.path().join("page.html"), false);
    assert!(tab.text("#sentence").starts_with("process 20 called buy"));
    assert_eq!(tab.text("#detail dd"), "20");
    assert_eq!(tab.evaluate("document.querySelectorAll('#culprits tr').length"), 7);
    assert_eq!(
        tab.evaluate("document.querySelector('#timeline').getBoundingClientRect().top < 600"),
        true
    );
    assert_eq!(tab.text("#step-19 .state"), "20");
    assert_clean(&mut tab);
}
