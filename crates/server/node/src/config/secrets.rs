//! Reads secrets from a file or from the environment. They are never flags, which other users of the machine could read.

use std::path::Path;

/// The secret from `file`, or from `text`, the value of the environment variable; `None` if neither is set.
///
/// # Errors
/// A message for the operator: both are set, the file cannot be read, or the secret is empty.
pub(crate) fn find(
    file: Option<&Path>,
    variable: &str,
    text: Option<&str>,
) -> Result<Option<String>, String> {
    match (file, text.map(magpie_config::trim_secret)) {
        (None, None) => Ok(None),
        (Some(_), Some(_)) => Err(format!(
            "{variable} is set as well; set only one of the two"
        )),
        (None, Some("")) => Err(format!("{variable} is empty")),
        (None, Some(secret)) => Ok(Some(secret.to_owned())),
        (Some(path), None) => magpie_config::read_secret(path).map(Some),
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_secret_comes_from_one_place() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("secret");
        std::fs::write(&file, "magpies remember\n").unwrap();
        let check = |file: Option<&Path>, text: Option<&str>| find(file, "MAGPIE_X", text);
        assert_eq!(check(None, None), Ok(None));
        assert_eq!(check(None, Some("a")), Ok(Some("a".to_owned())));
        assert_eq!(check(None, Some("\u{feff}a\r")), Ok(Some("a".to_owned())));
        assert_eq!(
            check(Some(&file), None),
            Ok(Some("magpies remember".to_owned()))
        );
        assert!(
            check(Some(&file), Some("a"))
                .unwrap_err()
                .contains("only one")
        );
        assert_eq!(check(None, Some("\n")).unwrap_err(), "MAGPIE_X is empty");
        std::fs::write(&file, "\u{feff}magpies remember\r\n").unwrap();
        assert_eq!(
            check(Some(&file), None),
            Ok(Some("magpies remember".to_owned()))
        );
        std::fs::write(&file, "\n").unwrap();
        assert!(check(Some(&file), None).unwrap_err().ends_with("is empty"));
        assert!(
            check(Some(&directory.path().join("absent")), None)
                .unwrap_err()
                .contains("cannot be read")
        );
    }
}
