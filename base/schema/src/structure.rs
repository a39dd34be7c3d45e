//! Static analysis of a schema, before it is compiled.
//!
//! `allOf`, `anyOf`, `$ref` and similar keywords apply subschemas to the same value without reading
//! it, so the [`budget`](crate::budget) does not see that work. Definitions that each refer twice to
//! the next one make it exponential. This module expands those keywords and limits the result.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use jsonschema::{Draft, ReferencingError, Registry};
use serde_json::{Map, Value};

use crate::instance::{STEP_BYTES, Surcharges, memory_bytes};
use crate::pattern::PatternCost;

/// Maximum number of keywords and list entries that apply to one value, with references expanded.
const EXPANSION_MAX: usize = 100_000;
/// Maximum sum of that number over all subschemas.
const TOTAL_EXPANSION_MAX: usize = 4_000_000;
/// Maximum length of a chain of subschemas that apply to one value.
const CHAIN_MAX: usize = 512;
/// Maximum estimated memory of a schema's patterns.
const PATTERNS_MAX_BYTES: usize = 128 << 20;

/// A schema above one of these limits is never checked on an async worker thread.
const QUICK_EXPANSION_MAX: usize = 2_000;
const QUICK_CHAIN_MAX: usize = 16;
const QUICK_NAME_PATTERNS_MAX: usize = 32;
/// The length of a property name for which those patterns must be cheap.
const QUICK_NAME_BYTES: usize = 256;

/// The base URI that the `jsonschema` crate gives a schema without `$id`.
const DEFAULT_BASE_URI: &str = "json-schema:///";

/// How a keyword holds subschemas.
#[derive(Clone, Copy)]
struct Applicator {
    /// Its subschemas apply to the same value, not to a part of it.
    is_in_place: bool,
    /// Its value maps names to subschemas. Otherwise it is a subschema or a list of them.
    is_map: bool,
}

fn applicator(keyword: &str) -> Option<Applicator> {
    let (is_in_place, is_map) = match keyword {
        "allOf" | "anyOf" | "oneOf" | "not" | "if" | "then" | "else" => (true, false),
        "dependentSchemas" | "dependencies" => (true, true),
        "properties" | "patternProperties" | "$defs" | "definitions" => (false, true),
        "items" | "prefixItems" | "additionalItems" | "unevaluatedItems" | "contains" => {
            (false, false)
        }
        "additionalProperties" | "unevaluatedProperties" | "propertyNames" => (false, false),
        _ => return None,
    };
    Some(Applicator { is_in_place, is_map })
}

/// The number of keywords and of their list entries in a subschema. Long names count several times.
pub(crate) fn weight(subschema: &Map<String, Value>) -> usize {
    let entries = |value: &Value| match value {
        Value::Array(items) => items.len(),
        Value::Object(map) => map.keys().map(|name| 1 + name.len() / STEP_BYTES).sum(),
        _ => 0,
    };
    let keywords = subschema.iter();
    let weights = keywords.map(|(keyword, value)| match keyword.as_str() {
        "enum" | "const" | "default" | "examples" | "$defs" | "definitions" => 1,
        _ => 1 + entries(value),
    });
    1 + weights.sum::<usize>()
}

/// The memory of the keyword values that the compiler copies out of a subschema.
pub(crate) fn copied_bytes(subschema: &Map<String, Value>) -> usize {
    let keywords = subschema.iter();
    let copied = keywords.filter(|(keyword, _)| *keyword == "not" || applicator(keyword).is_none());
    copied.map(|(_, value)| memory_bytes(value)).sum()
}

/// Identifies a part of a schema.
pub(crate) fn address(value: &Value) -> usize {
    std::ptr::from_ref(value).addr()
}

/// The result of the analysis.
pub(crate) struct Structure {
    /// The expanded [`weight`] of each subschema, by its [`address`].
    pub(crate) expansions: HashMap<usize, usize>,
    pub(crate) surcharges: Surcharges,
    pub(crate) patterns_bytes: usize,
    /// Whether a quick check may use the schema.
    pub(crate) is_quick: bool,
}

impl Structure {
    /// Analyzes a schema.
    ///
    /// # Errors
    ///
    /// A message for the user: the schema refers to another document, or exceeds a limit.
    pub(crate) fn analyze(schema: &Value) -> Result<Structure, String> {
        let graph = Graph::build(schema).map_err(|error| error.to_string())?;
        let costs = graph.patterns.iter().map(|pattern| PatternCost::estimate(pattern));
        let patterns_bytes = costs.fold(0, |sum, cost| cost.memory_bytes().saturating_add(sum));
        if patterns_bytes > PATTERNS_MAX_BYTES {
            return Err(format!(
                "its patterns need more than {PATTERNS_MAX_BYTES} bytes of memory"
            ));
        }
        let mut expander =
            Expander { graph: &graph, chain: BTreeSet::new(), longest_chain: 0, total: 0 };
        let mut expansions = HashMap::new();
        for &subschema in graph.subschemas.keys() {
            expansions.insert(subschema, expander.expand(subschema)?);
        }
        let names = graph.name_patterns.iter();
        let names: Vec<_> = names.map(|pattern| PatternCost::estimate(pattern)).collect();
        let name_max_bytes = names.iter().map(PatternCost::name_max_bytes).min();
        let is_quick = expander.longest_chain <= QUICK_CHAIN_MAX
            && expansions.values().all(|size| *size <= QUICK_EXPANSION_MAX)
            && names.len() <= QUICK_NAME_PATTERNS_MAX
            && names.iter().all(|cost| cost.is_quick(QUICK_NAME_BYTES));
        Ok(Structure {
            expansions,
            surcharges: Surcharges {
                copied_bytes: graph.error_copies_bytes,
                level_bytes: expander.longest_chain * (graph.longest_name_bytes + STEP_BYTES),
                copies_items: graph.has_unevaluated_items,
                name_max_bytes: name_max_bytes.unwrap_or(usize::MAX),
            },
            patterns_bytes,
            is_quick,
        })
    }
}

#[derive(Default)]
struct Subschema {
    weight: usize,
    /// The addresses of the subschemas that apply to the same value.
    in_place: Vec<usize>,
    /// The dynamic anchors that it refers to. Any subschema with such an anchor may be the target.
    dynamic: Vec<String>,
}

/// All subschemas that are objects, including those of referenced meta-schemas.
#[derive(Default)]
struct Graph {
    subschemas: BTreeMap<usize, Subschema>,
    /// The subschemas with each `$dynamicAnchor`. `$recursiveAnchor` has the empty name.
    anchors: BTreeMap<String, Vec<usize>>,
    patterns: BTreeSet<String>,
    name_patterns: BTreeSet<String>,
    error_copies_bytes: usize,
    longest_name_bytes: usize,
    has_unevaluated_items: bool,
}

impl Graph {
    /// Resolves references as the compiler does. The compiler reports those that do not resolve.
    fn build(schema: &Value) -> Result<Graph, ReferencingError> {
        let draft = Draft::default().detect(schema);
        let root = draft.create_resource_ref(schema);
        let base_uri = jsonschema::uri::from_str(root.id().unwrap_or(DEFAULT_BASE_URI))?;
        let builder = Registry::new().draft(draft);
        let builder = builder.retrieve_known_draft_meta_schemas(true);
        let registry = builder.add(base_uri.as_str(), root)?.prepare()?;
        let resolver = registry.resolver(base_uri).in_subresource(root)?;
        let mut graph = Graph::default();
        let mut pending = vec![(schema, resolver, draft)];
        while let Some((value, resolver, draft)) = pending.pop() {
            let is_new = !graph.subschemas.contains_key(&address(value));
            let Some(keywords) = value.as_object().filter(|_| is_new) else {
                continue;
            };
            let mut subschema = Subschema { weight: weight(keywords), ..Subschema::default() };
            for (keyword, argument) in keywords {
                graph.record_keyword(value, keyword, argument);
                if let Some(applicator) = applicator(keyword) {
                    for child in children(applicator, argument) {
                        let draft = draft.detect(child);
                        if let Ok(inner) = resolver.in_subresource(draft.create_resource_ref(child))
                        {
                            pending.push((child, inner, draft));
                        }
                        if applicator.is_in_place {
                            subschema.in_place.push(address(child));
                        }
                    }
                }
                let (reference, anchor) = match (keyword.as_str(), argument.as_str()) {
                    ("$recursiveRef", Some(_)) => ("#", Some("")),
                    ("$ref" | "$dynamicRef", Some(reference)) => {
                        let fragment = reference.rsplit_once('#').map(|(_, fragment)| fragment);
                        (reference, fragment.filter(|name| !name.is_empty()))
                    }
                    _ => continue,
                };
                subschema.dynamic.extend(anchor.map(str::to_owned));
                if let Ok(resolved) = resolver.lookup(reference) {
                    subschema.in_place.push(address(resolved.contents()));
                    pending.push(resolved.into_inner());
                }
            }
            graph.subschemas.insert(address(value), subschema);
        }
        Ok(graph)
    }

    fn record_keyword(&mut self, subschema: &Value, keyword: &str, argument: &Value) {
        let mut add_anchor = |name: &str| {
            let anchored = self.anchors.entry(name.to_owned()).or_default();
            anchored.push(address(subschema));
        };
        match (keyword, argument) {
            ("$dynamicAnchor", Value::String(name)) => add_anchor(name),
            ("$recursiveAnchor", Value::Bool(true)) => add_anchor(""),
            ("pattern", Value::String(pattern)) => self.patterns.extend([pattern.clone()]),
            ("patternProperties", Value::Object(patterns)) => {
                self.patterns.extend(patterns.keys().cloned());
                self.name_patterns.extend(patterns.keys().cloned());
            }
            ("unevaluatedItems", _) => self.has_unevaluated_items = true,
            _ => {}
        }
        let copied_bytes = match (keyword, argument) {
            ("const" | "not" | "pattern" | "format" | "dependentRequired", _) => {
                memory_bytes(argument)
            }
            ("required", Value::Array(names)) => names.iter().map(memory_bytes).max().unwrap_or(0),
            _ => 0,
        };
        self.error_copies_bytes = self.error_copies_bytes.max(copied_bytes);
        let names = argument.as_object().into_iter().flat_map(Map::keys);
        let longest_bytes = names.map(String::len).max().unwrap_or(0);
        self.longest_name_bytes = self.longest_name_bytes.max(longest_bytes);
    }
}

fn children(applicator: Applicator, argument: &Value) -> Vec<&Value> {
    match argument {
        Value::Object(map) if applicator.is_map => map.values().collect(),
        Value::Array(items) => items.iter().collect(),
        _ => vec![argument],
    }
}

/// Follows all chains of subschemas that apply to one value. Like the validator, it ends a chain
/// that returns to one of its own subschemas.
struct Expander<'a> {
    graph: &'a Graph,
    chain: BTreeSet<usize>,
    longest_chain: usize,
    total: usize,
}

impl Expander<'_> {
    /// Returns the expanded weight of the subschema at an address.
    fn expand(&mut self, address: usize) -> Result<usize, String> {
        let graph = self.graph;
        let subschema = graph.subschemas.get(&address);
        let Some(subschema) = subschema.filter(|_| self.chain.insert(address)) else {
            self.total += 1;
            return Ok(1);
        };
        self.longest_chain = self.longest_chain.max(self.chain.len());
        if self.chain.len() > CHAIN_MAX {
            return Err(format!(
                "it applies a chain of more than {CHAIN_MAX} subschemas to one value"
            ));
        }
        self.total += subschema.weight;
        let mut expansion = subschema.weight;
        let anchors = subschema.dynamic.iter();
        let dynamic = anchors.filter_map(|name| graph.anchors.get(name)).flatten();
        let dynamic = dynamic.filter(|target| !subschema.in_place.contains(target));
        for &target in subschema.in_place.iter().chain(dynamic) {
            expansion += self.expand(target)?;
            if expansion > EXPANSION_MAX || self.total > TOTAL_EXPANSION_MAX {
                return Err(format!(
                    "its references expand to more than {EXPANSION_MAX} keywords for one value, \
                     or {TOTAL_EXPANSION_MAX} in total"
                ));
            }
        }
        self.chain.remove(&address);
        Ok(expansion)
    }
}
