//! Converts a template's values to text: as JSON, and with numbers as they were written.
//!
//! MiniJinja prints `True` and `None`, as Python does, and its formatter applies only to the result of `{{ … }}`.
//! Each filter that converts its arguments to text is therefore wrapped.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use minijinja::value::{Kwargs, Rest, ValueKind, ValueOrKwargs, from_args};
use minijinja::{Environment, Error, State, Value, escape_formatter, filters};
use minijinja_contrib::pycompat;
use parking_lot::Mutex;

/// Maximum nesting of the lists and maps that are printed as JSON.
const DEPTH_MAX: usize = 128;

/// Sets the formatter, and replaces the built-in filters that convert values to text.
pub(super) fn install(environment: &mut Environment<'_>, spellings: &Arc<FloatSpellings>) {
    // With the number of leading arguments that are text.
    for (name, builtin, count) in [
        ("capitalize", Value::from_function(filters::capitalize), 1),
        ("e", Value::from_function(filters::escape), 1),
        ("escape", Value::from_function(filters::escape), 1),
        ("indent", Value::from_function(filters::indent), 1),
        ("lower", Value::from_function(filters::lower), 1),
        ("replace", Value::from_function(filters::replace), 3),
        ("safe", Value::from_function(filters::safe), 1),
        ("string", Value::from_function(filters::string), 1),
        ("title", Value::from_function(filters::title), 1),
        ("trim", Value::from_function(filters::trim), 1),
        ("upper", Value::from_function(filters::upper), 1),
    ] {
        add_filter(environment, name, spellings, move |state, mut arguments, spellings| {
            for argument in arguments.iter_mut().take(count).filter(|it| !it.is_kwargs()) {
                *argument = printable(argument, spellings);
            }
            builtin.call(state, &arguments)
        });
    }
    add_filter(environment, "format", spellings, format);
    add_filter(environment, "join", spellings, |state, arguments, spellings| {
        join(state, &arguments, spellings)
    });
    add_filter(environment, "pprint", spellings, |_, arguments, spellings| {
        let (value,): (&Value,) = from_args(&arguments)?;
        Ok(Value::from(json_text(value, spellings, 0).unwrap_or_else(|| filters::pprint(value))))
    });
    add_filter(environment, "urlencode", spellings, |_, arguments, spellings| {
        let (value,): (&Value,) = from_args(&arguments)?;
        let is_query = value.kind() == ValueKind::Map;
        let value = if is_query { value.clone() } else { printable(value, spellings) };
        filters::urlencode(&value).map(Value::from)
    });
    add_methods(environment, Arc::clone(spellings));
    let spellings = Arc::clone(spellings);
    environment.set_formatter(move |out, state, value| match json_text(value, &spellings, 0) {
        Some(text) => out.write_str(&text).map_err(Error::from),
        None => escape_formatter(out, state, value),
    });
}

/// Adds the methods of Python's strings, lists and maps.
fn add_methods(environment: &mut Environment<'_>, spellings: Arc<FloatSpellings>) {
    environment.set_unknown_method_callback(move |state, value, method, arguments| {
        let convert = |argument: &Value| match (method, argument.kind()) {
            ("format", ValueKind::Bool | ValueKind::None) => Ok(printable(argument, &spellings)),
            ("join", ValueKind::Seq | ValueKind::Iterable) => {
                Ok(argument.try_iter()?.map(|item| printable(&item, &spellings)).collect())
            }
            _ => Ok::<Value, Error>(argument.clone()),
        };
        let arguments = arguments.iter().map(convert).collect::<Result<Vec<_>, _>>()?;
        pycompat::unknown_method_callback(state, value, method, &arguments)
    });
}

fn add_filter(
    environment: &mut Environment<'_>,
    name: &'static str,
    spellings: &Arc<FloatSpellings>,
    filter: impl Fn(&mut State, Vec<Value>, &FloatSpellings) -> Result<Value, Error>
    + Send
    + Sync
    + 'static,
) {
    let spellings = Arc::clone(spellings);
    environment.add_filter(name, move |state: &mut State, arguments: Rest<ValueOrKwargs>| {
        filter(state, arguments.into_values(), &spellings)
    });
}

fn join(
    state: &mut State,
    arguments: &[Value],
    spellings: &FloatSpellings,
) -> Result<Value, Error> {
    let (mut list, joiner, attribute, options): (Value, Option<Value>, Option<Value>, Kwargs) =
        from_args(arguments)?;
    let joiner = joiner.or(options.get::<Option<Value>>("d")?).unwrap_or_else(|| Value::from(""));
    if let Some(attribute) = attribute.or(options.get::<Option<Value>>("attribute")?) {
        let selection = Kwargs::from_iter([("attribute", attribute)]);
        list = state.apply_filter("map", &[list, Value::from(selection)])?;
    }
    options.assert_all_used()?;
    if !list.is_undefined() {
        list = list.try_iter()?.map(|item| printable(&item, spellings)).collect();
    }
    Value::from_function(filters::join).call(state, &[list, printable(&joiner, spellings)])
}

/// Converts only the arguments of `%s`, because other conversions need numbers.
fn format(
    state: &mut State,
    mut arguments: Vec<Value>,
    spellings: &FloatSpellings,
) -> Result<Value, Error> {
    let pattern = arguments.first().and_then(Value::as_str).unwrap_or_default().replace("%%", "");
    for (index, field) in pattern.split('%').enumerate().skip(1) {
        let named = field.strip_prefix('(').and_then(|rest| rest.split_once(')'));
        let conversion =
            named.map_or(field, |(_, rest)| rest).chars().find(char::is_ascii_alphabetic);
        let (Some('s'), Some(argument)) =
            (conversion, arguments.get_mut(named.map_or(index, |_| 1)))
        else {
            continue;
        };
        let Some((name, _)) = named else {
            *argument = printable(argument, spellings);
            continue;
        };
        let mut entries = BTreeMap::new();
        for key in argument.try_iter()? {
            entries.insert(key.to_string(), argument.get_item(&key)?);
        }
        if let Some(value) = entries.get_mut(name) {
            *value = printable(value, spellings);
        }
        *argument = Value::from_pairs(entries);
    }
    Value::from_function(filters::format).call(state, &arguments)
}

/// The JSON form of a value that Jinja2 would print as Python does, such as `True`, `None` or `['a']`.
fn json_text(value: &Value, spellings: &FloatSpellings, depth: usize) -> Option<String> {
    let nested = |item: &Value| match item.as_str() {
        Some(text) => serde_json::Value::from(text).to_string(),
        None => json_text(item, spellings, depth + 1).unwrap_or_else(|| item.to_string()),
    };
    match value.kind() {
        ValueKind::Bool => Some(value.is_true().to_string()),
        ValueKind::None => Some("null".to_owned()),
        ValueKind::Seq | ValueKind::Iterable if depth < DEPTH_MAX => {
            let items: Vec<_> = value.try_iter().ok()?.map(|item| nested(&item)).collect();
            Some(format!("[{}]", items.join(", ")))
        }
        ValueKind::Map if depth < DEPTH_MAX => {
            let entry = |key: Value| {
                Some(format!("{}: {}", nested(&key), nested(&value.get_item(&key).ok()?)))
            };
            let entries: Option<Vec<_>> = value.try_iter().ok()?.map(entry).collect();
            Some(format!("{{{}}}", entries?.join(", ")))
        }
        _ => spellings.text(value),
    }
}

fn printable(value: &Value, spellings: &FloatSpellings) -> Value {
    json_text(value, spellings, 0).map_or_else(|| value.clone(), Value::from)
}

/// The original text of the floats that a template has parsed, so that `1.20` supports arithmetic but prints
/// as written. Keyed by bit pattern; `None` if the same number had two spellings.
#[derive(Debug, Default)]
pub(super) struct FloatSpellings(Mutex<HashMap<u64, Option<String>>>);

impl FloatSpellings {
    pub(super) fn number(&self, text: &str) -> Value {
        if text != "-0" {
            let small = text.parse::<i64>().map(Value::from);
            let integer = small.or_else(|_| text.parse::<i128>().map(Value::from));
            if let Ok(integer) = integer.or_else(|_| text.parse::<u128>().map(Value::from)) {
                return integer;
            }
        }
        let float: f64 = text.parse().unwrap_or(f64::NAN);
        let mut texts = self.0.lock();
        let known = texts.entry(float.to_bits());
        let known = known.or_insert_with(|| Some(text.to_owned()));
        if known.as_deref() != Some(text) {
            *known = None;
        }
        Value::from(float)
    }

    fn text(&self, value: &Value) -> Option<String> {
        if !value.is_number() || value.is_integer() {
            return None;
        }
        let float = f64::try_from(value.clone()).ok()?;
        self.0.lock().get(&float.to_bits())?.clone()
    }
}
