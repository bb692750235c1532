//! Makes an ordering comparison fail unless it has two numbers or two texts.
//!
//! MiniJinja ranks values of different types, so that every text is greater than every number, and
//! it has no hook for that. So each comparison is rewritten as a call before it is compiled:
//! `1 < a <= 5` becomes `ordered(1 ,"<", a ,"<=", 5)`. Lines keep their numbers.

use std::cmp::Ordering;
use std::ops::Range;

use minijinja::machinery::{Token, tokenize};
use minijinja::value::{Kwargs, Rest, Value, ValueKind};
use minijinja::{Environment, Error, ErrorKind, State, filters};

/// The detail of the error. It quotes no value.
pub(super) const MISMATCH: &str = "a comparison needs two numbers or two texts";
const FUNCTION: &str = "ordered";

type Holds = fn(Ordering) -> bool;

/// The ordering tests, each with all its names.
const TESTS: [(&[&str], Holds); 4] = [
    (&["<", "lt", "lessthan"], Ordering::is_lt),
    (&["<=", "le"], Ordering::is_le),
    (&[">", "gt", "greaterthan"], Ordering::is_gt),
    (&[">=", "ge"], Ordering::is_ge),
];

/// Adds the function that [`rewrite`] uses, and replaces the tests and filters that compare.
pub(super) fn install(environment: &mut Environment<'static>) {
    environment.add_function(FUNCTION, ordered);
    for (names, holds) in TESTS {
        for name in names {
            environment.add_test(*name, move |a: Value, b: Value| compare(&a, &b).map(holds));
        }
    }
    environment.add_filter(
        "min",
        |state: &State<'_, '_>, list: Value, options: Kwargs| {
            filters::min(state, comparable(list, &options)?, options)
        },
    );
    environment.add_filter(
        "max",
        |state: &State<'_, '_>, list: Value, options: Kwargs| {
            filters::max(state, comparable(list, &options)?, options)
        },
    );
}

fn compare(a: &Value, b: &Value) -> Result<Ordering, Error> {
    if a.is_undefined() || b.is_undefined() {
        return Err(ErrorKind::UndefinedError.into());
    }
    let is_number = |it: &Value| it.kind() == ValueKind::Number && is_finite(it);
    let is_text = |it: &Value| it.kind() == ValueKind::String;
    if (is_number(a) && is_number(b)) || (is_text(a) && is_text(b)) {
        return Ok(a.cmp(b));
    }
    Err(Error::new(ErrorKind::InvalidOperation, MISMATCH))
}

/// False for NaN and the infinities.
pub(super) fn is_finite(value: &Value) -> bool {
    value.kind() != ValueKind::Number
        || value.is_integer()
        || f64::try_from(value.clone()).is_ok_and(f64::is_finite)
}

/// Checks the items of a list, unless only an attribute of each is compared.
fn comparable(list: Value, options: &Kwargs) -> Result<Value, Error> {
    let items = Vec::from_iter(list.try_iter()?);
    for item in items.iter().filter(|_| !options.has("attribute")) {
        compare(&items[0], item)?;
    }
    Ok(items.into())
}

/// Evaluates a chain of comparisons. Operands and the names of operators alternate.
fn ordered(state: &mut State<'_, '_>, chain: Rest<Value>) -> Result<bool, Error> {
    for link in chain.windows(3).step_by(2) {
        let operator = link[1].as_str().unwrap_or_default();
        let negated = operator.strip_prefix("not ");
        let operands = [link[0].clone(), link[2].clone()];
        if state.perform_test(negated.unwrap_or(operator), &operands)? == negated.is_some() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Operands with the comparison operators between them, at one depth of brackets.
#[derive(Default)]
struct Chain {
    /// The bytes of all its tokens so far.
    bytes: Option<Range<usize>>,
    operators: Vec<(Range<usize>, &'static str)>,
}

/// Replaces some bytes of the source. An empty range inserts.
type Edit = (Range<usize>, String);

impl Chain {
    fn extend(&mut self, token: &Range<usize>) {
        self.bytes.get_or_insert_with(|| token.clone()).end = token.end;
    }

    fn finish(&mut self, edits: &mut Vec<Edit>) {
        let Self { bytes, operators } = std::mem::take(self);
        let orders = operators.iter().any(|it| it.1.starts_with(['<', '>']));
        if let Some(bytes) = bytes.filter(|_| orders) {
            edits.push((bytes.start..bytes.start, format!(" {FUNCTION}(")));
            edits.extend(
                operators
                    .into_iter()
                    .map(|(at, name)| (at, format!(",{name:?},"))),
            );
            edits.push((bytes.end..bytes.end, ") ".to_owned()));
        }
    }
}

/// Rewrites a template whose syntax is valid.
pub(super) fn rewrite(source: &str) -> Result<String, Error> {
    let mut edits = Vec::new();
    let mut outer = Vec::new();
    let mut chain = Chain::default();
    // The next word names an attribute, a filter or a test, so it is no keyword.
    let mut expects_name = false;
    let mut expects_statement = false;
    for token in tokenize(source, false, Default::default()) {
        let (token, span) = token?;
        let at = span.start_offset as usize..span.end_offset as usize;
        let is_name = std::mem::replace(&mut expects_name, false);
        let is_statement = std::mem::replace(&mut expects_statement, false);
        match token {
            Token::Ident(_) if is_statement => {}
            Token::Ident(name) if is_name => {
                // As in `x is not none`.
                expects_name = name == "not" && !source[..at.start].trim_end().ends_with('.');
                chain.extend(&at);
            }
            Token::Dot | Token::Pipe | Token::Ident("is") => {
                expects_name = true;
                chain.extend(&at);
            }
            Token::ParenOpen | Token::BracketOpen | Token::BraceOpen => {
                chain.extend(&at);
                outer.push(std::mem::take(&mut chain));
            }
            Token::ParenClose | Token::BracketClose | Token::BraceClose => {
                chain.finish(&mut edits);
                chain = outer.pop().unwrap_or_default();
                chain.extend(&at);
            }
            Token::Lt => chain.operators.push((at, "<")),
            Token::Lte => chain.operators.push((at, "<=")),
            Token::Gt => chain.operators.push((at, ">")),
            Token::Gte => chain.operators.push((at, ">=")),
            Token::Eq => chain.operators.push((at, "==")),
            Token::Ne => chain.operators.push((at, "!=")),
            Token::Ident("not") if chain.bytes.is_some() => chain.operators.push((at, "not")),
            Token::Ident("in") => match chain.operators.last_mut() {
                Some((not, name @ "not")) => (not.end, *name) = (at.end, "not in"),
                _ => chain.operators.push((at, "in")),
            },
            Token::Ident("and" | "or" | "not" | "if" | "else" | "recursive")
            | Token::Comma
            | Token::Colon
            | Token::Assign
            | Token::TemplateData(_)
            | Token::VariableStart
            | Token::VariableEnd
            | Token::BlockEnd => chain.finish(&mut edits),
            Token::BlockStart => expects_statement = true,
            _ => chain.extend(&at),
        }
    }

    let mut rewritten = source.to_owned();
    edits.sort_by_key(|(at, _)| (at.start, at.end));
    for (at, text) in edits.into_iter().rev() {
        rewritten.replace_range(at, &text);
    }
    Ok(rewritten)
}
