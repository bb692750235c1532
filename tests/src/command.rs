//! Commands that run the binary, without the `MAGPIE_` variables of the test's environment.

use std::path::Path;
use std::process::Command;

/// The path of the binary: the one that Cargo built, or the release that `tests/surface/record` names.
fn binary() -> String {
    let path = std::env::var("SURFACE_OF").or_else(|_| std::env::var("CARGO_BIN_EXE_magpie"));
    path.expect("Cargo runs a test of `cli`")
}

/// The binary with these arguments.
pub fn magpie(arguments: &[&str]) -> Command {
    without_settings(&binary(), arguments)
}

/// One command as it is typed in a terminal. Signals reach the program itself.
pub fn typed(line: &str) -> Command {
    shell(&format!("exec {}", line.trim()))
}

/// A line for `sh`, in which `magpie` is the binary.
pub fn shell(line: &str) -> Command {
    let line = format!("magpie() {{ '{}' \"$@\"; }}; {line}", binary());
    without_settings("sh", &["-c", &line])
}

/// A [`shell`] line in which `"$@"` is the command, with its variables and its directory.
pub fn wrapped(line: &str, command: &Command) -> Command {
    let mut wrapper = shell(line);
    wrapper.arg("sh").arg(command.get_program());
    let variables = command.get_envs().filter_map(|it| Some((it.0, it.1?)));
    wrapper.args(command.get_args()).envs(variables);
    if let Some(directory) = command.get_current_dir() {
        wrapper.current_dir(directory);
    }
    wrapper
}

/// Runs a [`shell`] line in a directory, and returns its [`output`].
pub fn sh(directory: &Path, line: &str) -> (i32, String) {
    output(shell(line).current_dir(directory))
}

/// Runs the binary, and returns its [`streams`].
pub fn run(arguments: &[&str]) -> (i32, String, String) {
    streams(&mut magpie(arguments))
}

/// Runs a command. Returns the exit code, the standard output and the standard error.
pub fn streams(command: &mut Command) -> (i32, String, String) {
    let ended = command.output().unwrap();
    let [out, error] = [ended.stdout, ended.stderr].map(|it| String::from_utf8(it).unwrap());
    (ended.status.code().expect(&error), out, error)
}

/// Runs a command. Returns the exit code, and the standard output followed by the standard error.
pub fn output(command: &mut Command) -> (i32, String) {
    let (code, out, error) = streams(command);
    (code, out + &error)
}

fn without_settings(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("MAGPIE_") {
            command.env_remove(name);
        }
    }
    command
}
