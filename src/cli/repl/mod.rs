//! The interactive shell, with history and tab completion.
//!
//! The shell runs the same commands as the command line. Its clients stay connected between
//! commands. The global options with which it was started are the defaults of each command.

mod connections;
mod editor;
pub mod lexer;

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use rustyline::Editor;
use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use tandem_config::ResolvedClientConfig;
use tandem_os::clock;
use tandem_server::{Exit, finish_logs, print_stderr};

use self::connections::ClientsByIdentity;
use self::editor::EditorHelper;
use crate::command::{LocalTask, ValidatedTask};
use crate::failure::CommandError;
use crate::parser::globals::GlobalOptions;
use crate::parser::{self, Invocation, help};

/// The history file, relative to the XDG state directory.
const HISTORY: &str = "tandem/history";

/// The prompt for the rest of a line with an invalid byte, which must not run as a command.
const DISCARDING: &str = "(press Enter to continue) ";

#[derive(Debug)]
pub struct ReplTask;

impl LocalTask for ReplTask {
    fn run(&self, globals: &GlobalOptions) -> Result<Exit, CommandError> {
        let config = globals.client_config()?;
        let defaults = GlobalOptions { loaded_config: Some(config.clone()), ..globals.clone() };
        Ok(read_eval_print(&config, &defaults))
    }
}

/// Runs commands until `exit` or the end of the input.
fn read_eval_print(config: &ResolvedClientConfig, defaults: &GlobalOptions) -> Exit {
    let connections = ClientsByIdentity::new(config);
    let helper = EditorHelper { connections: &connections };
    let editor: Result<Editor<EditorHelper<'_, '_>, FileHistory>, _> = Editor::new();
    let mut editor = match editor {
        Ok(editor) => editor,
        Err(error) => {
            print_stderr(format_args!("tandem: cannot start the shell on this terminal: {error}"));
            return Exit::Usage;
        }
    };
    editor.set_helper(Some(helper));
    let history = history_path();
    if let Some(history) = &history {
        // The file does not exist on first use.
        let _ = editor.load_history(history);
    }
    println!("Type `help` to list commands. Tab completes commands and keys; Ctrl-D exits.");
    let mut is_discarding = false;
    let exit = 'input: loop {
        // Another thread writes the messages, which must precede the prompt.
        finish_logs();
        let prompt = if is_discarding { DISCARDING.to_owned() } else { prompt(&connections) };
        let input = match editor.readline(&prompt) {
            Ok(input) if !is_discarding => input,
            Ok(_) | Err(ReadlineError::Interrupted) => {
                is_discarding = false;
                continue;
            }
            Err(ReadlineError::Eof) => break Exit::Success,
            Err(ReadlineError::Io(error)) if error.kind() == ErrorKind::InvalidData => {
                print_stderr(
                    r"tandem: line discarded: not valid UTF-8; enter raw bytes as $'\xe9'",
                );
                is_discarding = true;
                continue;
            }
            Err(error) => {
                print_stderr(format_args!("tandem: cannot read from the terminal: {error}"));
                break Exit::Usage;
            }
        };
        let script = lexer::split(&input);
        if !script.is_complete {
            print_stderr("tandem: unclosed quote; no command was run");
            continue;
        }
        for statement in script.statements.iter().filter(|it| !it.words.is_empty()) {
            let arguments = statement.arguments();
            if arguments.as_ref().is_ok_and(|it| it[0] == "exit" || it[0] == "quit") {
                break 'input Exit::Success;
            }
            // As in bash, a leading space keeps a secret out of the history.
            if !statement.text.starts_with(' ') {
                // The shell also works without a history.
                let _ = editor.add_history_entry(statement.text);
                if let Some(history) = &history {
                    let _ = editor.append_history(history);
                }
            }
            match arguments {
                Ok(arguments) => evaluate(&connections, defaults, arguments),
                Err(error) => print_stderr(format_args!("tandem: {error}")),
            }
            // They must also precede the output of the next statement.
            finish_logs();
        }
    };
    connections.close();
    exit
}

/// Runs one command, and prints its duration.
fn evaluate(connections: &ClientsByIdentity<'_>, defaults: &GlobalOptions, words: Vec<OsString>) {
    if matches!(&words[..], [word] if ["help", "--help", "-h", "?"].iter().any(|it| word == it)) {
        print!("{}", help::repl());
        return;
    }
    let program = [OsString::from("tandem"), "--config".into(), defaults.config.clone().into()];
    // The variables of the environment apply to every line, so compare with a line without options.
    let plain = parser::parse(program.clone().into_iter().chain(["version".into()]));
    let plain = plain.map(|it| it.globals.connection).unwrap_or_default();
    let Invocation { mut globals, syntax, task } =
        match parser::parse(program.into_iter().chain(words)) {
            Ok(invocation) => invocation,
            Err(error) => {
                // If the terminal cannot be written, there is nowhere to report that.
                let _ = error.print();
                return;
            }
        };
    globals.timeout = globals.timeout.or(defaults.timeout);
    globals.identity = globals.identity.or_else(|| defaults.identity.clone());
    globals.loaded_config.clone_from(&defaults.loaded_config);
    let started = clock::now();
    let exit = match task {
        ValidatedTask::Print(text) => return print!("{text}"),
        ValidatedTask::Process(_) => {
            return print_stderr("tandem: this command is not available in the shell");
        }
        _ if globals.config != defaults.config || globals.connection != plain => {
            return print_stderr(
                "tandem: the shell is connected to one cluster; start a new shell to use --config, \
                 --endpoints, --cacert, --cert or --key",
            );
        }
        _ if !syntax.is_in_repl => {
            print_stderr("tandem: this command is not available in the interactive shell");
            Exit::Usage
        }
        ValidatedTask::Client(task) => connections.run(task.as_ref(), &globals),
        ValidatedTask::Local(task) => task.run(&globals).unwrap_or_else(CommandError::report),
    };
    let elapsed_ms = clock::now().since(started).0 as f64 / 1e6;
    let code = match exit {
        Exit::Success => String::new(),
        _ => format!(", exit code {}", exit.code()),
    };
    print_stderr(format_args!("({elapsed_ms:.1} ms{code})"));
}

/// The name of the cluster, and its problem if it is not healthy.
fn prompt(connections: &ClientsByIdentity<'_>) -> String {
    let name = connections.cluster_name().unwrap_or_else(|| "tandem".to_owned());
    match connections.problem() {
        None => format!("{name}> "),
        Some(problem) => format!("{name} ({problem})> "),
    }
}

fn history_path() -> Option<PathBuf> {
    let set = |name| std::env::var_os(name).filter(|it| !it.is_empty()).map(PathBuf::from);
    let state = set("XDG_STATE_HOME").or_else(|| Some(set("HOME")?.join(".local/state")))?;
    let path = state.join(HISTORY);
    std::fs::create_dir_all(path.parent().unwrap_or(Path::new("/"))).ok()?;
    Some(path)
}
