//! The metaserver's read-only web console: static files that poll `/console.json` and
//! `/history.json`.
//!
//! | Module | Purpose |
//! |---|---|
//! | `assets/` | the HTML, CSS and JavaScript, served unchanged; `assets/app.js` starts the page |
//! | `json` | the content of `/console.json` |
//! | `problems` | the cluster's problems, each with its remedy |
//! | `banner` | the health, the headline and the tiles |
//! | `events` | the event log |

mod banner;
pub mod events;
pub mod json;
mod problems;

/// The console loads only its own files. Trusted Types make the browser reject any script that
/// would parse a string as HTML.
pub const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
                                  img-src 'self'; connect-src 'self'; base-uri 'none'; \
                                  form-action 'none'; frame-ancestors 'none'; \
                                  require-trusted-types-for 'script'";

/// A file that is embedded in the binary.
pub struct ConsoleAsset {
    pub content_type: &'static str,
    pub body: &'static str,
}

/// Pairs the URL path of each file in `assets/` with its content.
macro_rules! embed {
    ($($name:literal,)*) => {
        &[$((concat!("/console/", $name), include_str!(concat!("assets/", $name))),)*]
    };
}

const PAGE: &str = include_str!("assets/index.html");

const FILES: &[(&str, &str)] = embed![
    "app.js",
    "charts.js",
    "console.css",
    "dom.js",
    "events.js",
    "format.js",
    "icon.svg",
    "key-sets.js",
    "overview.js",
    "recoveries.js",
    "servers.js",
    "sidecars.js",
    "tabs.js",
    "uplot/LICENSE",
    "uplot/uPlot.iife.min.js",
    "uplot/uPlot.min.css",
];

/// The file at the URL path `path`.
pub fn asset(path: &str) -> Option<ConsoleAsset> {
    if path == "/" {
        return Some(ConsoleAsset { content_type: "text/html; charset=utf-8", body: PAGE });
    }
    let &(_, body) = FILES.iter().find(|(name, _)| *name == path)?;
    let content_type = match path.rsplit('.').next() {
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    Some(ConsoleAsset { content_type, body })
}

/// A number with its noun, such as "1 key set" or "2 key sets".
fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
