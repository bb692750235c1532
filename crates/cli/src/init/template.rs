//! Fills in the files of `templates/`, whose placeholders look like `@NAME@`.

/// No value needs escaping: each is a constant, or is made of hosts and numbers.
pub(super) fn fill(template: &str, values: &[(&str, &str)]) -> String {
    let mut text = template.to_owned();
    for (name, value) in values {
        text = text.replace(&format!("@{name}@"), value);
    }
    text
}

/// Fills in a script that runs as root on another machine, and gives it the shared functions.
pub(super) fn script(template: &str, values: &[(&str, &str)]) -> String {
    let (_, functions) = include_str!("templates/functions.sh")
        .split_once("\n\n")
        .expect("the file begins with a comment");
    fill(template, values).replace("# @FUNCTIONS@\n", functions)
}

/// A list of strings in TOML or YAML.
pub(super) fn list(items: impl Iterator<Item = String>) -> String {
    let quoted: Vec<String> = items.map(|it| format!("\"{it}\"")).collect();
    format!("[{}]", quoted.join(", "))
}
