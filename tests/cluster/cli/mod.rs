//! The command line: input handling, the shell and the documented sessions.

mod demo;
mod documentation;
mod endpoints;
mod inputs;
mod no_response;
mod page_session;
mod runbook;
mod shell;
mod status_outage;
mod status_watch;
