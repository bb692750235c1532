//! Replaces the filters and tests of MiniJinja that would turn a missing or non-finite value into
//! an ordinary result, such as 0.

use minijinja::value::{Kwargs, StringInput, Value};
use minijinja::{Environment, Error, ErrorKind, State};

use super::ordering::is_finite;

pub(super) const NO_NUMBER: &str =
    "a value is null, NaN or infinite, and cannot be converted to a number";

pub(super) fn install(environment: &mut Environment<'static>) {
    environment.add_filter(
        "float",
        |state: &State<'_, '_>, value: &Value, default: Option<Value>, options: Kwargs| {
            let default = default.or(options.get("default")?);
            let number = minijinja::filters::float(state, value, default.clone(), options)?;
            if has_number(value) {
                Ok(number)
            } else {
                or_default(default)
            }
        },
    );
    environment.add_filter(
        "int",
        |state: &State<'_, '_>,
         value: &Value,
         default: Option<Value>,
         base: Option<u32>,
         options: Kwargs| {
            let default = default.or(options.get("default")?);
            let number = minijinja::filters::int(state, value, default.clone(), base, options)?;
            if has_number(value) {
                Ok(number)
            } else {
                or_default(default)
            }
        },
    );
    environment.add_filter(
        "sum",
        |state: &State<'_, '_>,
         list: Value,
         attribute: Option<&str>,
         start: Option<Value>,
         options: Kwargs| {
            let list = complete(&list, attribute.or(options.get("attribute")?))?;
            minijinja::filters::sum(state, list, attribute, start, options)
        },
    );
    environment.add_filter(
        "join",
        |state: &mut State<'_, '_>,
         list: &Value,
         joiner: Option<StringInput<'_>>,
         attribute: Option<&str>,
         options: Kwargs| {
            let list = complete(list, attribute.or(options.get("attribute")?))?;
            minijinja::filters::join(state, &list, joiner, attribute, options)
        },
    );
    for (names, is_equal) in [(&["==", "eq", "equalto"][..], true), (&["!=", "ne"], false)] {
        for name in names {
            environment.add_test(*name, move |a: &Value, b: &Value| {
                Ok::<_, Error>((defined(a)? == defined(b)?) == is_equal)
            });
        }
    }
}

/// The list, if all its items have the attribute at this path, or are defined without one.
fn complete(list: &Value, path: Option<&str>) -> Result<Value, Error> {
    let items = Vec::from_iter(defined(list)?.try_iter()?);
    for item in &items {
        let mut names = path.iter().flat_map(|it| it.split('.'));
        let key = |name: &str| {
            name.parse::<usize>()
                .map_or_else(|_| Value::from(name), Value::from)
        };
        defined(&names.try_fold(item.clone(), |it, name| it.get_item(&key(name)))?)?;
    }
    Ok(items.into())
}

fn has_number(value: &Value) -> bool {
    let parsed = value.as_str().and_then(|it| it.parse::<f64>().ok());
    !value.is_none() && is_finite(value) && parsed.is_none_or(f64::is_finite)
}

fn or_default(default: Option<Value>) -> Result<Value, Error> {
    default.ok_or_else(|| Error::new(ErrorKind::InvalidOperation, NO_NUMBER))
}

fn defined(value: &Value) -> Result<&Value, Error> {
    (!value.is_undefined())
        .then_some(value)
        .ok_or_else(|| ErrorKind::UndefinedError.into())
}
