//! Prints messages for `sub` and `rr`: the payload alone, with its topic, or in a format of `mosquitto_sub -F`.

mod format;
mod json;

use std::io::{self, IsTerminal as _, Write as _};

use clap::Args;
use magpie_client::Incoming;

use format::Format;

/// The output options, named as in `mosquitto_sub`.
#[derive(Args, Debug)]
pub(crate) struct OutputArgs {
    /// Print the topic before the payload
    #[arg(short = 'v', long)]
    verbose: bool,
    /// Do not print a newline after the payload
    #[arg(short = 'N', long)]
    no_newline: bool,
    /// Output format; overrides -v. Message: %t topic, %p payload, %x %X payload in hex, %l payload length, %q QoS, %r retain flag, %m packet id, %j
    /// JSON, %J JSON with a JSON payload. MQTT 5: %A topic alias, %C content type, %D correlation data, %E expiry, %F payload format, %P user
    /// properties, %R response topic, %S subscription identifier. Time: %I ISO 8601, %U Unix time, @H and others as in date +%H, @N nanoseconds.
    /// Width: %20t, %-20t, %05l, %.8t. Escapes: %% @@ \n \t \r \0 \a \e \v \\
    #[arg(short = 'F', long, value_name = "FORMAT", allow_hyphen_values = true)]
    format: Option<String>,
    /// Print JSON (%j, %J) over several lines
    #[arg(long)]
    pretty: bool,
}

/// Prints messages on standard output.
pub(crate) struct Output<'a> {
    args: &'a OutputArgs,
    format: Option<Format>,
    /// A pipe or a file gets the exact bytes of a message.
    is_terminal: bool,
    line: Vec<u8>,
}

impl<'a> Output<'a> {
    pub(crate) fn new(args: &'a OutputArgs) -> Self {
        let is_terminal = io::stdout().is_terminal();
        let format = args.format.as_deref().map(Format::new);
        Self {
            args,
            format: format.map(|format| format.escaping(is_terminal)),
            is_terminal,
            line: Vec::new(),
        }
    }

    /// Prints a message. Returns a description of the problem if a part of it could not be formatted.
    ///
    /// # Errors
    /// If standard output cannot be written.
    pub(crate) fn print(&mut self, incoming: &Incoming) -> io::Result<Option<String>> {
        self.line.clear();
        let mut problem = None;
        match &self.format {
            Some(format) => {
                problem = format
                    .write(incoming, self.args.pretty, &mut self.line)
                    .err();
            }
            None => {
                if self.args.verbose {
                    self.line
                        .extend_from_slice(incoming.topic.as_str().as_bytes());
                    self.line.push(b' ');
                }
                self.line.extend_from_slice(&incoming.payload);
                if self.is_terminal {
                    escape_from(0, &mut self.line);
                }
            }
        }
        if !self.args.no_newline {
            self.line.push(b'\n');
        }
        let mut stdout = io::stdout().lock();
        stdout.write_all(&self.line)?;
        stdout.flush()?;
        Ok(problem)
    }
}

/// Escapes the control characters in the end of a line.
fn escape_from(start: usize, line: &mut Vec<u8>) {
    let raw = line.split_off(start);
    line.extend(magpie_audit::escape_lines(&String::from_utf8_lossy(&raw)).bytes());
}
