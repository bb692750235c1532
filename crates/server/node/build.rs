//! Extracts the doc comments of the settings from their structs, so that `--help` and the configuration reference say what the code says.

#![allow(clippy::unwrap_used, reason = "a build script fails by panicking")]

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs};

/// Each section of the configuration, the struct that declares it, and the file or directory in which to look for that struct. In the order of the
/// reference. The section "" is the top level, whose keys are also flags.
const SECTIONS: [(&str, &str, &str); 12] = [
    ("", "Settings", "src/config/settings.rs"),
    ("", "ListenerConfig", "../../mqtt/transport/src"),
    ("listeners.NAME", "NamedListener", "../broker/src"),
    ("auth", "AuthConfig", "../../mqtt/auth/src"),
    (
        "publish_check",
        "PublishCheckConfig",
        "../../mqtt/auth/src/publish_check",
    ),
    ("session", "SessionConfig", "../broker/src"),
    ("mailbox", "MailboxConfig", "../broker/src"),
    ("history", "HistoryConfig", "../broker/src"),
    ("sys_topics", "SysTopicsConfig", "../broker/src"),
    ("websocket", "WebSocketConfig", "../../mqtt/transport/src"),
    (
        "cluster",
        "ClusterSettings",
        "../../cluster/partitions/src/config/settings.rs",
    ),
    ("http", "Limits", "../admin/src/config.rs"),
];

fn main() {
    let mut table = String::from("&[\n");
    for (section, name, place) in SECTIONS {
        println!("cargo::rerun-if-changed={place}");
        let found = structs_named(name, Path::new(place));
        let [declaration] = found.as_slice() else {
            panic!("expected exactly one struct {name} in {place}");
        };
        for field in &declaration.fields {
            let documentation = documentation(&field.attrs);
            // A field without documentation holds a section.
            if !documentation.is_empty() && !is_skipped(field) {
                let name = field.ident.as_ref().unwrap().to_string();
                let value_type = value_type(&field.ty);
                let fields =
                    format!("section: {section:?}, name: {name:?}, value_type: {value_type:?}");
                writeln!(
                    table,
                    "Key {{ {fields}, documentation: {documentation:?} }},"
                )
                .unwrap();
            }
        }
    }
    table.push(']');
    let out_dir = PathBuf::from(env::var_os("OUT_DIR").unwrap());
    fs::write(out_dir.join("keys.rs"), table).unwrap();
}

/// The structs of this name in a source file, or in all source files below a directory.
fn structs_named(name: &str, path: &Path) -> Vec<syn::ItemStruct> {
    if path.is_dir() {
        let paths = fs::read_dir(path).unwrap().map(|it| it.unwrap().path());
        let paths = paths.filter(|it| it.is_dir() || it.extension() == Some("rs".as_ref()));
        return paths.flat_map(|it| structs_named(name, &it)).collect();
    }
    let text =
        fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    // Parsing is slow in an unoptimized build script.
    if !text.contains(&format!("struct {name} ")) {
        return Vec::new();
    }
    let items = syn::parse_file(&text).unwrap().items.into_iter();
    let structs = items.filter_map(|item| match item {
        syn::Item::Struct(item) if item.ident == name => Some(item),
        _ => None,
    });
    structs.collect()
}

/// The name of a type, without any `Option` and `Vec` around it.
fn value_type(of: &syn::Type) -> String {
    let syn::Type::Path(path) = of else {
        return String::new();
    };
    let last = path.path.segments.last().unwrap();
    if let syn::PathArguments::AngleBracketed(inner) = &last.arguments
        && let Some(syn::GenericArgument::Type(inner)) = inner.args.first()
        && (last.ident == "Option" || last.ident == "Vec")
    {
        return value_type(inner);
    }
    last.ident.to_string()
}

/// Whether a field has `#[serde(skip)]`: tests can change it, but it is not a setting.
fn is_skipped(field: &syn::Field) -> bool {
    let attributes = field.attrs.iter();
    let mut serde = attributes.filter(|it| it.path().is_ident("serde"));
    serde.any(|it| it.parse_args::<syn::Ident>().is_ok_and(|it| it == "skip"))
}

/// A doc comment as paragraphs, without the line breaks of the source.
fn documentation(attributes: &[syn::Attribute]) -> String {
    let mut text = String::new();
    for attribute in attributes
        .iter()
        .filter(|attribute| attribute.path().is_ident("doc"))
    {
        let syn::Meta::NameValue(meta) = &attribute.meta else {
            continue;
        };
        let syn::Expr::Lit(syn::ExprLit {
            lit: syn::Lit::Str(line),
            ..
        }) = &meta.value
        else {
            continue;
        };
        let line = line.value();
        match line.trim() {
            "" => text.push_str("\n\n"),
            line if text.is_empty() || text.ends_with('\n') => text.push_str(line),
            line => {
                text.push(' ');
                text.push_str(line);
            }
        }
    }
    text
}
