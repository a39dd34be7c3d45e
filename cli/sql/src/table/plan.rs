//! Query pushdown to a keyspace: conditions on `key` and on indexed columns, key order, and whether values
//! are needed. SQLite offers constraints, picks the cheapest plan, and rechecks each row.

use std::fmt::{self, Display};

use rusqlite::vtab::{IndexConstraintOp as Op, IndexInfo};

use super::indexed::{IndexScan, Operand, term_span};
use super::schema::{KEY, REVISION, Schema};
use super::span::{Comparison, Span};
use crate::value::Cell;

/// The assumed number of rows in a keyspace. The unit of cost is one row read in bulk.
const ROWS_ASSUMED: f64 = 1e6;
const REQUEST_COST: f64 = 100.0;
/// An index lookup queries every range.
const INDEX_COST: f64 = 300.0;
/// Higher than a request: the rows may not fit in memory, whereas a key lookup is always direct.
const LOOKUP_COST: f64 = 1000.0;
/// The factor by which one condition is assumed to reduce the number of rows.
const SELECTIVITY_FACTOR: f64 = 10.0;

/// One way to read one table.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) keyspace: String,
    /// The keys that remain after applying the conditions with constant values.
    pub(crate) span: Span,
    /// Conditions on `key` whose values are supplied at run time, for example by another table.
    pub(super) comparisons: Vec<Comparison>,
    /// A column that must equal a run-time value. That argument follows those of `comparisons`.
    pub(super) lookup: Option<usize>,
    /// The index to scan, if the conditions determine its terms.
    pub(super) by_index: Option<IndexScan>,
    pub(super) reverse: bool,
    pub(super) keys_only: bool,
    is_ordered: bool,
}

impl Plan {
    /// Builds a plan from the usable constraints in `info` and reports its cost to SQLite. Without a schema,
    /// no index is used.
    pub(super) fn choose(
        keyspace: &str,
        schema: Option<&Schema>,
        info: &mut IndexInfo,
    ) -> rusqlite::Result<Plan> {
        let order = info.order_bys().next().filter(|order| order.column() == 0);
        let order = order.map(|order| order.is_order_by_desc());
        let mut plan = Plan {
            keyspace: keyspace.to_owned(),
            span: Span::default(),
            comparisons: Vec::new(),
            lookup: None,
            by_index: None,
            reverse: order == Some(true),
            keys_only: info.col_used() & !(1 << KEY | 1 << REVISION) == 0,
            is_ordered: order.is_some(),
        };
        let (mut arguments, mut lookup, mut rows) = (Vec::new(), None, ROWS_ASSUMED);
        let mut other_conditions = Vec::new();
        for (at, offered) in info.constraints().enumerate() {
            let column = usize::try_from(offered.column());
            let (Ok(column), Some(comparison)) = (column, comparison(&offered.operator())) else {
                continue;
            };
            if !offered.is_usable() || info.collation(at)? != "BINARY" {
                continue;
            }
            let is_equal = comparison == Comparison::Equal;
            rows = if is_equal && column == KEY { 1.0 } else { rows / SELECTIVITY_FACTOR };
            if column != KEY {
                other_conditions.push((
                    at,
                    column,
                    comparison,
                    info.rhs_value(at)?.map(Cell::from),
                ));
            }
            match info.rhs_value(at)? {
                Some(value) if column == KEY => plan.span.narrow(comparison, value),
                None if column == KEY => {
                    plan.comparisons.push(comparison);
                    arguments.push(at);
                }
                None if is_equal && !info.is_in_constraint(at)? => lookup = Some((at, column)),
                Some(_) | None => {}
            }
        }
        if let Some((at, column)) = lookup.filter(|_| plan.comparisons.is_empty()) {
            plan.lookup = Some(column);
            arguments.push(at);
            rows = rows.min(SELECTIVITY_FACTOR);
        }
        let is_by_key = plan.comparisons.contains(&Comparison::Equal) || plan.span.is_one_key();
        if let Some(schema) = schema.filter(|_| !is_by_key) {
            plan.by_index = by_index(schema, &plan.span, &other_conditions, &mut arguments);
        }
        if plan.by_index.is_some() {
            (plan.is_ordered, plan.reverse) = (false, false);
        }
        for (at, number) in arguments.into_iter().zip(1..) {
            info.constraint_usage(at).set_argv_index(number);
        }
        // Keys are unique, so further sort columns do not affect the order.
        info.set_order_by_consumed(plan.is_ordered);
        info.set_estimated_rows(rows.max(1.0) as i64);
        info.set_estimated_cost(plan.cost());
        Ok(plan)
    }

    fn cost(&self) -> f64 {
        if self.comparisons.contains(&Comparison::Equal) || self.span.is_one_key() {
            return REQUEST_COST;
        }
        if self.by_index.as_ref().is_some_and(IndexScan::has_equal) {
            return INDEX_COST;
        }
        if self.lookup.is_some() {
            return LOOKUP_COST;
        }
        let bounds =
            usize::from(!self.span.start.is_empty()) + usize::from(self.span.end.is_some());
        let index_conditions = self.by_index.as_ref().map_or(0, |it| it.conditions.len());
        let narrowed = (0..bounds + index_conditions + self.comparisons.len())
            .fold(ROWS_ASSUMED, |rows, _| rows / SELECTIVITY_FACTOR);
        LOOKUP_COST + narrowed
    }

    /// Whether the plan scans all keys of its span once.
    pub(crate) fn is_scan(&self) -> bool {
        self.is_fixed()
            && self.lookup.is_none()
            && self.by_index.is_none()
            && !self.span.is_one_key()
    }

    /// Whether the plan reads the same keys on every run.
    pub(crate) fn is_fixed(&self) -> bool {
        self.comparisons.is_empty()
    }
}

/// Chooses an index for the offered conditions, preferring one with an equality. Each condition is
/// (constraint index, column, comparison, constant). The constraint indexes of conditions with run-time
/// values are added to `arguments`.
fn by_index(
    schema: &Schema,
    span: &Span,
    offered: &[(usize, usize, Comparison, Option<Cell>)],
    arguments: &mut Vec<usize>,
) -> Option<IndexScan> {
    let usable = offered.iter().filter_map(|offer @ (_, column, comparison, constant)| {
        let (name, kind) = schema.index_of(*column, span)?;
        let narrows = |it: &Cell| term_span(kind, *comparison, it.as_sql()).is_some();
        constant.as_ref().is_none_or(narrows).then_some((offer, name, kind))
    });
    let best = usable.clone().max_by_key(|(offer, ..)| offer.2 == Comparison::Equal);
    let ((_, column, ..), name, kind) = best?;
    let column_conditions = usable.filter(|(offer, ..)| offer.1 == *column);
    let conditions = column_conditions.map(|((at, _, comparison, constant), ..)| {
        let operand = constant.clone().map_or_else(
            || {
                if !arguments.contains(at) {
                    arguments.push(*at);
                }
                Operand::Argument(arguments.iter().take_while(|it| *it != at).count())
            },
            Operand::Constant,
        );
        (*comparison, operand)
    });
    Some(IndexScan { conditions: conditions.collect(), name: name.to_owned(), kind })
}

fn comparison(operator: &Op) -> Option<Comparison> {
    Some(match operator {
        Op::SQLITE_INDEX_CONSTRAINT_EQ => Comparison::Equal,
        Op::SQLITE_INDEX_CONSTRAINT_GT => Comparison::Above,
        Op::SQLITE_INDEX_CONSTRAINT_GE => Comparison::AtLeast,
        Op::SQLITE_INDEX_CONSTRAINT_LT => Comparison::Below,
        Op::SQLITE_INDEX_CONSTRAINT_LE => Comparison::AtMost,
        Op::SQLITE_INDEX_CONSTRAINT_LIKE => Comparison::Like,
        Op::SQLITE_INDEX_CONSTRAINT_GLOB => Comparison::Glob,
        _ => return None,
    })
}

/// The description shown by `EXPLAIN`.
impl Display for Plan {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.comparisons.contains(&Comparison::Equal) {
            write!(out, "one key at a time, of ")?;
        } else if !self.is_fixed() {
            write!(out, "one span at a time, of ")?;
        }
        if let Some(by_index) = &self.by_index {
            write!(out, "{by_index}, of ")?;
        }
        write!(out, "{}", self.span)?;
        for (applies, text) in [
            (self.lookup.is_some() && self.by_index.is_none(), "looked up in memory"),
            (self.keys_only, "without values"),
            (self.is_ordered && !self.reverse, "in order"),
            (self.reverse, "in reverse order"),
        ] {
            if applies {
                write!(out, ", {text}")?;
            }
        }
        Ok(())
    }
}
