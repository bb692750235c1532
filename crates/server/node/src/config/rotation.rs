//! Secrets that can be rotated. Each comes from a file or a variable, and a second file may hold another value that is also accepted. The files are
//! read at the start and on each reload.

use std::path::PathBuf;

use magpie_config::{padded_secret, read_second_secret, short_secret};

use super::{Settings, secrets};

/// A setting, and a message for the operator about it.
pub(crate) type Finding = (&'static str, String);

/// The sources of one secret. It has no `Debug`, so that no log can show the variable.
#[derive(Clone)]
pub(crate) struct Sources {
    /// The settings that name `files`.
    keys: [&'static str; 2],
    files: [Option<PathBuf>; 2],
    variable: &'static str,
    variable_text: Option<String>,
    /// Whether ASCII whitespace around a value is ignored, as in an HTTP header.
    is_trimmed: bool,
}

/// The values of one secret, as they were read.
#[derive(Default)]
pub(crate) struct Values {
    pub(crate) first: Option<String>,
    pub(crate) second: Option<String>,
    /// About values that are too short, or have whitespace around them.
    pub(crate) warnings: Vec<Finding>,
}

impl Sources {
    pub(super) fn cluster_secret(settings: &Settings, variables: &[(String, String)]) -> Self {
        let keys = ["cluster_secret_file", "second_cluster_secret_file"];
        let files = [
            &settings.cluster_secret_file,
            &settings.second_cluster_secret_file,
        ];
        Self::new(keys, files, "MAGPIE_CLUSTER_SECRET", variables)
    }

    pub(super) fn api_token(settings: &Settings, variables: &[(String, String)]) -> Self {
        let keys = ["api_token_file", "second_api_token_file"];
        let files = [&settings.api_token_file, &settings.second_api_token_file];
        Self {
            is_trimmed: true,
            ..Self::new(keys, files, "MAGPIE_API_TOKEN", variables)
        }
    }

    fn new(
        keys: [&'static str; 2],
        files: [&Option<PathBuf>; 2],
        variable: &'static str,
        variables: &[(String, String)],
    ) -> Self {
        let set = variables.iter().find(|(name, _)| name == variable);
        Self {
            keys,
            files: files.map(Clone::clone),
            variable,
            variable_text: set.map(|(_, text)| text.clone()),
            is_trimmed: false,
        }
    }

    /// The files that a reload reads, with their settings.
    pub(crate) fn files(&self) -> Vec<(&'static str, PathBuf)> {
        let files = self.keys.into_iter().zip(self.files.clone());
        files.filter_map(|(key, path)| Some((key, path?))).collect()
    }

    /// Reads both values, or neither if a file is unusable. It blocks on file I/O.
    pub(crate) fn read(&self) -> Result<Values, Finding> {
        let ([key, second_key], [file, second_file]) = (self.keys, &self.files);
        let first = secrets::find(
            file.as_deref(),
            self.variable,
            self.variable_text.as_deref(),
        );
        let first = first.map_err(|what| (key, what))?;
        let second = match second_file {
            None => None,
            Some(_) if first.is_none() => {
                let what = format!("needs a first secret: set {key}, or {}", self.variable);
                return Err((second_key, what));
            }
            Some(path) => read_second_secret(path).map_err(|what| (second_key, what))?,
        };
        let place = if file.is_some() { key } else { self.variable };
        let values = [(place, &first), (second_key, &second)].into_iter();
        let values = values.filter_map(|(key, value)| Some((key, value.as_deref()?)));
        let warnings = values.flat_map(|(key, value)| {
            let value = if self.is_trimmed {
                value.trim_ascii()
            } else {
                value
            };
            let padded = padded_secret(value).map(|what| format!("the secret {what}"));
            short_secret(value)
                .into_iter()
                .chain(padded)
                .map(move |what| (key, what))
        });
        Ok(Values {
            warnings: warnings.collect(),
            first,
            second,
        })
    }
}

impl Values {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &str> {
        self.first.iter().chain(&self.second).map(String::as_str)
    }
}
