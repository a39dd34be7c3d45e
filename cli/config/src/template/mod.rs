//! Renders templates with the configuration values of one snapshot, accessed with `get` and `keys`.
//!
//! Rendering is pure. A missing value is an error, never an empty string.

mod comparison;
mod operators;
mod text;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Rest, from_args};
use minijinja::{Environment, Error, ErrorKind, UndefinedBehavior, Value, context};
use parking_lot::Mutex;
use quorate_documents::{Form, Kind, Node, parse};
use thiserror::Error;

use self::text::FloatSpellings;

/// Instruction budget of a template, which bounds nested loops.
const FUEL: u64 = 100_000_000;

/// An error rendering a template.
#[derive(Debug, Error)]
#[error("{name}, line {line}: {describe_error}")]
pub struct TemplateError {
    name: String,
    line: usize,
    describe_error: String,
}

/// The output of a template, and the keys that it depends on.
#[derive(Debug, Default)]
pub struct Rendering {
    /// The output.
    pub text: String,
    /// The arguments of `get`.
    pub keys: BTreeSet<String>,
    /// The arguments of `keys`.
    pub prefixes: BTreeSet<String>,
}

/// Renders a template. It can use `get(key)`, `get(key, default)`, the filter `fromjson`, and `keys(prefix)`,
/// which returns a list of `key`, `name` (the part after the prefix) and `value`.
///
/// # Errors
///
/// [`TemplateError`] if the template is invalid or refers to something undefined, or to keys outside `scope`,
/// the prefix from which `values` were read.
pub fn render(
    name: &str,
    template: &str,
    scope: &Bytes,
    values: BTreeMap<Bytes, Bytes>,
) -> Result<Rendering, TemplateError> {
    let mut environment = Environment::new();
    let mut syntax = SyntaxConfig::builder();
    // A trailing newline is part of the file.
    let syntax = syntax.keep_trailing_newline(true).build();
    environment.set_syntax(syntax.expect("the default delimiters are valid"));
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    environment.set_auto_escape_callback(|_| minijinja::AutoEscape::None);
    environment.set_fuel(Some(FUEL));
    let values = Arc::new(values);
    let (get_scope, keys_scope) = (scope.clone(), scope.clone());
    let get_values = Arc::clone(&values);
    let used = Arc::new(Mutex::new(Rendering::default()));
    let (get_used, keys_used) = (Arc::clone(&used), Arc::clone(&used));
    environment.add_function("get", move |key: String, rest: Rest<Value>| {
        // An optional argument would take the default `none` for a missing one.
        let _: (Option<&Value>,) = from_args(&rest)?;
        let default = rest.first().filter(|default| !default.is_undefined()).cloned();
        check_scope(&get_scope, &key)?;
        get_used.lock().keys.insert(key.clone());
        get(&get_values, &key, default)
    });
    environment.add_function("keys", move |prefix: String| {
        // A shorter prefix, as in `keys('')`, lists the whole scope.
        if !keys_scope.starts_with(prefix.as_bytes()) {
            check_scope(&keys_scope, &prefix)?;
        }
        keys_used.lock().prefixes.insert(prefix.clone());
        keys(&values, &prefix)
    });
    let spellings = Arc::new(FloatSpellings::default());
    let filter_spellings = Arc::clone(&spellings);
    environment.add_filter("fromjson", move |text: String| from_json(&text, &filter_spellings));
    minijinja_contrib::add_to_environment(&mut environment);
    comparison::install(&mut environment);
    text::install(&mut environment, &spellings);
    let text = operators::rewrite(template, environment.syntax())
        .and_then(|template| environment.render_named_str(name, &template, context! {}))
        .map_err(|error| TemplateError {
            name: name.to_owned(),
            line: error.line().unwrap_or(1),
            describe_error: describe_error(&error),
        })?;
    let used = std::mem::take(&mut *used.lock());
    Ok(Rendering { text, ..used })
}

/// Formats an error and its causes, without the location, which is reported separately.
fn describe_error(error: &Error) -> String {
    let mut text = match error.detail() {
        Some(detail) => detail.to_owned(),
        None => error.kind().to_string(),
    };
    let mut source = std::error::Error::source(error);
    while let Some(inner) = source {
        text.push_str(&format!(": {inner}"));
        source = inner.source();
    }
    text
}

/// Rejects a key that was not read. It would otherwise look absent, although it may exist.
fn check_scope(scope: &[u8], key: &str) -> Result<(), Error> {
    if key.as_bytes().starts_with(scope) {
        return Ok(());
    }
    let scope = String::from_utf8_lossy(scope);
    let problem =
        format!("{key:?} is outside --prefix {scope:?}; use the full key, or a shorter prefix");
    Err(Error::new(ErrorKind::InvalidOperation, problem))
}

fn text_of(key: &str, value: &Bytes) -> Result<Value, Error> {
    match std::str::from_utf8(value) {
        Ok(text) => Ok(Value::from(text)),
        Err(_) => Err(Error::new(
            ErrorKind::InvalidOperation,
            format!("the value of {key:?} is not valid UTF-8"),
        )),
    }
}

fn get(values: &BTreeMap<Bytes, Bytes>, key: &str, default: Option<Value>) -> Result<Value, Error> {
    match (values.get(key.as_bytes()), default) {
        (Some(value), _) => text_of(key, value),
        (None, Some(default)) => Ok(default),
        (None, None) => Err(Error::new(
            ErrorKind::UndefinedError,
            format!("no such key: {key:?}; `get(key, default)` takes a default"),
        )),
    }
}

fn keys(values: &BTreeMap<Bytes, Bytes>, prefix: &str) -> Result<Vec<Value>, Error> {
    let from = Bytes::copy_from_slice(prefix.as_bytes());
    let found = values.range(from..);
    let found = found.take_while(|(key, _)| key.starts_with(prefix.as_bytes()));
    found
        .map(|(key, value)| {
            let key = String::from_utf8_lossy(key);
            let value = text_of(&key, value)?;
            let name = key.strip_prefix(prefix).unwrap_or(&key);
            Ok(context! { key => &*key, name => name, value => value })
        })
        .collect()
}

fn from_json(text: &str, spellings: &FloatSpellings) -> Result<Value, Error> {
    let invalid_json =
        |error| Error::new(ErrorKind::InvalidOperation, format!("invalid JSON: {error}"));
    let document = parse(text, Form::Json).map_err(invalid_json)?;
    Ok(value_of(&document, spellings))
}

fn value_of(node: &Node, spellings: &FloatSpellings) -> Value {
    match node {
        Node::List(list) => list.iter().map(|item| value_of(item, spellings)).collect(),
        Node::Map(map) => {
            let entries = map.iter();
            let entries = entries.map(|(name, item)| (name.clone(), value_of(item, spellings)));
            Value::from_pairs(entries)
        }
        Node::Tagged(tagged) => value_of(&tagged.node, spellings),
        Node::Scalar(scalar) => match scalar.kind {
            Kind::Null => Value::from(()),
            Kind::Truth => Value::from(scalar.text == "true"),
            Kind::Number => spellings.number(&scalar.text),
            Kind::Text | Kind::Open | Kind::Time => Value::from(scalar.text.as_str()),
        },
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn check(template: &str, expected: Result<&str, &str>) {
        let values = [
            ("app/db/host", "h"),
            ("app/db/list", "[1,2]"),
            ("app/db/port", "5432"),
            ("other", "<&>"),
        ];
        let values = values.map(|(key, value)| (key.into(), value.into()));
        let found = render("t.j2", template, &Bytes::new(), BTreeMap::from(values));
        match (found, expected) {
            (Ok(found), Ok(expected)) => assert_eq!(found.text, expected),
            (Err(error), Err(words)) => {
                assert!(error.to_string().contains(words), "{error}");
            }
            (found, expected) => panic!("{template}: {found:?}, not {expected:?}"),
        }
    }

    #[test]
    fn templates_see_values() {
        check("{{ get('app/db/host') }}:{{ get('app/db/port') }}\n", Ok("h:5432\n"));
        check("{{ get('none', 'd') }}", Ok("d"));
        check(
            "{% for k in keys('app/db/') %}{{ k.name }}={{ k.value }};{% endfor %}",
            Ok("host=h;list=[1,2];port=5432;"),
        );
        check("{% for x in get('app/db/list')|fromjson %}{{ x + 1 }} {% endfor %}", Ok("2 3 "));
        check("{{ get('other') }}", Ok("<&>"));
    }

    #[test]
    fn errors_report_their_line() {
        check("a\n{{ get('none') }}", Err("t.j2, line 2: no such key: \"none\""));
        check("a\n\n{% for %}", Err("t.j2, line 3"));
        check("{{ nothing }}", Err("line 1: "));
        check("{{ get('app/db/host')|fromjson }}", Err("invalid JSON"));
    }

    #[test]
    fn numbers_are_shown_as_they_were_written() {
        for text in ["1.20", "1e10", "-0", "100000000000000000001", "1.5", "5", "1e400"] {
            let template = format!("{{{{ '{text}'|fromjson }}}}");
            check(&template, Ok(text));
        }
        let digits = "1".repeat(60);
        check(&format!("{{{{ '{digits}'|fromjson }}}}"), Ok(&digits));
        check(
            "{{ '1.20'|fromjson * 2 }} {{ '100000000000000000001'|fromjson + 1 }}",
            Ok("2.4 100000000000000000002"),
        );
        check("{{ '{\"a\":1,\"a\":2}'|fromjson }}", Err("duplicate key"));
    }

    #[test]
    fn values_are_shown_as_json() {
        for text in ["true", "false", "null", r#"{"a": [true, null, 1.20, "b"]}"#] {
            check(&format!("{{{{ '{text}'|fromjson }}}}"), Ok(text));
            check(&format!("{{{{ '{text}'|fromjson|string }}}}"), Ok(text));
        }
        check("{{ get('none', true) }} {{ 1 > 2 }}", Ok("true false"));
        check("{{ '[true,1.20]'|fromjson|join(' ') }}", Ok("true 1.20"));
        check("{{ keys('app/db/')|join(',', attribute='name') }}", Ok("host,list,port"));
    }

    #[test]
    fn operators_and_filters_convert_to_the_same_text() {
        let expressions = [
            "'' ~ v",
            "v ~ ''",
            "'%s'|format(v)",
            "'%(a)s'|format(a=v)",
            "'%(a)s'|format({'a': v})",
            "v|trim",
            "v|indent",
            "v|safe",
            "v|e",
            "v|lower",
            "v|pprint",
            "'x'|replace('x', v)",
            "[v]|map('trim')|first",
            "[{'a': v}]|join(attribute='a')",
            "[{'a': v}]|join('', 'a')",
        ];
        for text in ["true", "null", "1.20", "[false, [null]]"] {
            for expression in expressions {
                check(
                    &format!("{{% set v = '{text}'|fromjson %}}{{{{ {expression} }}}}"),
                    Ok(text),
                );
            }
        }
        check("{{ '%d%% %-5s|%.1f'|format(true, true, '1.20'|fromjson) }}", Ok("1% true |1.2"));
        check("{{ 'a'|indent(1, true) }} {{ none|upper }}", Ok(" a NULL"));
    }

    #[test]
    fn concatenation_keeps_its_precedence() {
        for (template, expected) in [
            (
                "é~{{- 'é~' ~ true~none -}} {# ~ #}{% raw %}{{ ~ }}{% endraw %}",
                "é~é~truenull{{ ~ }}",
            ),
            ("{{ 2 * -3 ~ -1 ~ 2 ** 3 ~ (3 - 1 ~ '')|int if false else 2 * -3 ~ -1 }}", "-6-1"),
            ("{{ 'a' + 1 ~ [true ~ 1][0]|upper ~ {'if': none}.if }}", "a1TRUE1null"),
            ("{{ 1 is not in [1] ~ 4 is divisibleby 2 ~ x is defined }}", "falsetruefalse"),
            ("{% if not 1 ~ 2 == '1' and 1 ~ 2 not in 3 ~ 4 %}a{% endif %}", "a"),
            ("{% for c in 1 ~ true recursive %}{{ c }}{% endfor %}", "1true"),
            (
                "{% macro m(a=1 ~ none) %}{{ a ~ (1 if false) }}{% endmacro %}{{ m() ~ m(*2 ~ '') }}",
                "1null2",
            ),
        ] {
            check(template, Ok(expected));
        }
        check("\n{{ 1 ~ }}", Err("line 2: unexpected"));
        check("\n{{ 1 ~ nothing }}", Err("line 2: undefined"));
        check("{{ nothing|join }}", Err("undefined"));
    }

    #[test]
    fn text_compares_as_the_number_or_boolean_that_it_spells() {
        for (expression, expected) in [
            ("v > 10", "false"),
            ("10>v", "true"),
            ("v <= 9.5 and v >= 9", "true"),
            ("v < '10'", "true"),
            ("'b' > 'a10'", "true"),
            ("10 > v > 0", "true"),
            ("0 < v < 5", "false"),
            ("v == 9 and not v != 9", "true"),
            ("v == '09' or 'nine' == 9", "false"),
            ("'false' == false", "true"),
            ("v in [8, 9]", "true"),
            ("v not in [8, 9]", "false"),
            ("'b' in 'abc' and 'a' in {'a': 1} and 'b' not in {'a': 1}", "true"),
            ("v is gt 10", "false"),
            ("[v, '11']|select('>', 10)|list", r#"["11"]"#),
            ("[{}, {'a': v}]|selectattr('a', 'eq', 9)|list|length", "1"),
            ("-1 + 2 < v ~ 0 if [v < 1][0] == false else 0", "true"),
            ("dict(a=v < 10, b=(v > 1) == (v > 2))", r#"{"a": true, "b": true}"#),
            ("['false', 'No\\n', '0', '', 'TRUE', 'on', 2]|map('bool')|select|list|length", "3"),
        ] {
            check(&format!("{{% set v = '9' %}}{{{{ {expression} }}}}"), Ok(expected));
        }
        check("{% for a, b in [(1, '9'), (2, '11')] if b in [11] %}{{ a }}{% endfor %}", Ok("2"));
        check("\n{{ get('app/db/host') > 10 }}", Err("line 2: cannot order string and number"));
        check("{{ none < 1 }}", Err("cannot order"));
        check("{{ nothing == 1 }}", Err("undefined"));
        check("{{ 'maybe'|bool }}", Err("`bool` takes"));
    }

    #[test]
    fn everyday_jinja_works() {
        for (expression, expected) in [
            ("get('none', none) is none", "true"),
            ("'8080\\n'|int + ' 1.5'|float", "8081.5"),
            (r#"('{"b": 1, "a": 2}'|fromjson).items()|map('first')|join"#, "ba"),
            ("'a,b'.split(',')|join(' ')", "a b"),
            ("' '.join([true, none, 'a'])", "true null a"),
            ("'{} {:.1f}'.format(true, 1.0)", "true 1.0"),
            ("'p@ss word'|urlencode ~ true|urlencode", "p%40ss%20wordtrue"),
        ] {
            check(&format!("{{{{ {expression} }}}}"), Ok(expected));
        }
        check("{% for a in [1, 2] %}{{ loop.nextitem }}{% break %}{% endfor %}", Ok("2"));
        check("{{ get('none', 1, 2) }}", Err("too many"));
    }

    #[test]
    #[ignore = "slow: runs 100 million instructions"]
    fn runaway_template_runs_out_of_fuel() {
        let nested = "{% for a in range(9999) %}{% for b in range(9999) %}{% for c in range(9) %}\
                      {% endfor %}{% endfor %}{% endfor %}";
        check(nested, Err("fuel"));
    }
}
