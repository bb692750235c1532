//! A password: from a file, from the operator's keyboard without showing it, or from a pipe.

use std::io::{self, BufRead, IsTerminal as _, Read as _, Write as _};
use std::path::Path;

use anyhow::{Context as _, bail};
use magpie_access::{PASSWORD_BYTES_MAX, PasswordError};
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

/// More of standard input is not looked at.
const INPUT_BYTES_MAX: u64 = 1 << 20;

/// The password.
///
/// # Errors
/// If there is none, or the operator types two different ones.
pub(super) fn read(file: Option<&Path>) -> anyhow::Result<String> {
    let password = match file {
        Some(path) => {
            let text = magpie_config::read_text(path)
                .with_context(|| format!("{} cannot be read", path.display()))?;
            first_line(&text).to_owned()
        }
        None if io::stdin().is_terminal() => {
            let typed = ask("Password: ")?;
            if typed != ask("Again: ")? {
                bail!("the passwords do not match; nothing was changed");
            }
            typed
        }
        None => line()?,
    };
    if password.is_empty() {
        bail!("the password is empty");
    }
    if password.len() > PASSWORD_BYTES_MAX {
        bail!(PasswordError::TooLong);
    }
    if let Some(what) = magpie_config::padded_secret(&password) {
        eprintln!("magpie: warning: the password {what}");
    }
    Ok(password)
}

/// Asks on standard error, so that standard output stays what `--json` says.
fn ask(prompt: &str) -> anyhow::Result<String> {
    let mut terminal = io::stderr();
    write!(terminal, "{prompt}")?;
    terminal.flush()?;
    let typed = {
        let _silence = Silence::begin()?;
        line()?
    };
    writeln!(terminal)?;
    Ok(typed)
}

fn line() -> anyhow::Result<String> {
    line_of(io::stdin().lock().take(INPUT_BYTES_MAX))
}

fn line_of(mut input: impl BufRead) -> anyhow::Result<String> {
    let mut line = Vec::new();
    input.read_until(b'\n', &mut line)?;
    if matches!(line[..], [0xFF, 0xFE, ..] | [0xFE, 0xFF, ..]) {
        // A file in UTF-16, where a line feed has two bytes.
        input.read_to_end(&mut line)?;
    }
    let text = magpie_config::text(line).map_err(anyhow::Error::msg)?;
    Ok(first_line(&text).to_owned())
}

fn first_line(text: &str) -> &str {
    text.lines().next().unwrap_or_default()
}

/// Disables terminal echo until it is dropped.
struct Silence(Termios);

impl Silence {
    fn begin() -> anyhow::Result<Self> {
        let before = tcgetattr(io::stdin())?;
        let mut silent = before.clone();
        silent.local_modes.remove(LocalModes::ECHO);
        tcsetattr(io::stdin(), OptionalActions::Flush, &silent)?;
        Ok(Self(before))
    }
}

impl Drop for Silence {
    fn drop(&mut self) {
        // A terminal that is gone needs no echo.
        let _ = tcsetattr(io::stdin(), OptionalActions::Flush, &self.0);
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_password_is_the_first_line_however_its_file_was_saved() {
        let text = "\u{feff}clé 1\r\nsecond\r\n";
        let utf_16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for input in [text.as_bytes(), &utf_16] {
            assert_eq!(line_of(input).unwrap(), "clé 1");
        }
        assert_eq!(line_of(&b"plain"[..]).unwrap(), "plain");
        assert!(line_of(&b"cl\xE9\n"[..]).is_err());
    }
}
