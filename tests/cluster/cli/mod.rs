//! The command line: input handling, the shell and the documented sessions.

mod demo;
mod documentation;
mod endpoints;
mod inputs;
mod no_response;
mod shell;
mod status_watch;
