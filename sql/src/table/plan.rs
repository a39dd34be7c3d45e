//! What of a query is pushed down to a keyspace: conditions on `key` and on what an index has, the
//! order of keys, and whether values are needed. SQLite offers conditions, takes the cheapest plan, and checks each row again.

use std::fmt::{self, Display};

use rusqlite::vtab::{IndexConstraintOp as Op, IndexInfo};

use super::indexed::{ByIndex, Operand, span_of};
use super::schema::{KEY, REVISION, Schema};
use super::span::{Comparison, Span};
use crate::value::Cell;

/// Rows that a keyspace is taken to have. Costs count rows that are read in bulk.
const ROWS_ASSUMED: f64 = 1e6;
const REQUEST_COST: f64 = 100.0;
/// All ranges are asked.
const INDEX_COST: f64 = 300.0;
/// Above a request: rows may not fit into memory, and a key is always found at once.
const LOOKUP_COST: f64 = 1000.0;
/// By how much one condition is taken to narrow a span.
const NARROWING: f64 = 10.0;

/// One way to read one table.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) keyspace: String,
    /// What the conditions with constants leave.
    pub(crate) span: Span,
    /// Conditions on `key` whose values come when the query runs, from another table for instance.
    pub(super) comparisons: Vec<Comparison>,
    /// A column that must equal such a value, which comes after those of `comparisons`.
    pub(super) lookup: Option<usize>,
    /// It is read by an index, where the conditions say which terms.
    pub(super) by_index: Option<ByIndex>,
    pub(super) reverse: bool,
    pub(super) keys_only: bool,
    is_ordered: bool,
}

impl Plan {
    /// Takes what it can use of what SQLite offers, and tells it the cost. Without a schema no index is used.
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
        let mut of_others = Vec::new();
        for (at, offered) in info.constraints().enumerate() {
            let column = usize::try_from(offered.column());
            let (Ok(column), Some(comparison)) = (column, comparison(&offered.operator())) else {
                continue;
            };
            if !offered.is_usable() || info.collation(at)? != "BINARY" {
                continue;
            }
            let is_equal = comparison == Comparison::Equal;
            rows = if is_equal && column == KEY {
                1.0
            } else {
                rows / NARROWING
            };
            if column != KEY {
                of_others.push((at, column, comparison, info.rhs_value(at)?.map(Cell::from)));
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
            rows = rows.min(NARROWING);
        }
        let is_by_key = plan.comparisons.contains(&Comparison::Equal) || plan.span.is_one_key();
        if let Some(schema) = schema.filter(|_| !is_by_key) {
            plan.by_index = by_index(schema, &plan.span, &of_others, &mut arguments);
        }
        if plan.by_index.is_some() {
            (plan.is_ordered, plan.reverse) = (false, false);
        }
        for (at, number) in arguments.into_iter().zip(1..) {
            info.constraint_usage(at).set_argv_index(number);
        }
        // No two rows have the same key, so what else they are sorted by does not matter.
        info.set_order_by_consumed(plan.is_ordered);
        info.set_estimated_rows(rows.max(1.0) as i64);
        info.set_estimated_cost(plan.cost());
        Ok(plan)
    }

    fn cost(&self) -> f64 {
        if self.comparisons.contains(&Comparison::Equal) || self.span.is_one_key() {
            return REQUEST_COST;
        }
        if self.by_index.as_ref().is_some_and(ByIndex::has_equal) {
            return INDEX_COST;
        }
        if self.lookup.is_some() {
            return LOOKUP_COST;
        }
        let bounds =
            usize::from(!self.span.start.is_empty()) + usize::from(self.span.end.is_some());
        let of_index = self.by_index.as_ref().map_or(0, |it| it.conditions.len());
        let narrowed = (0..bounds + of_index + self.comparisons.len())
            .fold(ROWS_ASSUMED, |rows, _| rows / NARROWING);
        LOOKUP_COST + narrowed
    }

    /// Whether it reads all keys of its span, once.
    pub(crate) fn is_scan(&self) -> bool {
        self.is_fixed()
            && self.lookup.is_none()
            && self.by_index.is_none()
            && !self.span.is_one_key()
    }

    /// Whether it reads the same keys each time.
    pub(crate) fn is_fixed(&self) -> bool {
        self.comparisons.is_empty()
    }
}

/// The index that serves most of some conditions: place among those offered, column, comparison, and the
/// constant. The places of those whose values come later are added to `arguments`.
fn by_index(
    schema: &Schema,
    span: &Span,
    offered: &[(usize, usize, Comparison, Option<Cell>)],
    arguments: &mut Vec<usize>,
) -> Option<ByIndex> {
    let usable = offered
        .iter()
        .filter_map(|offer @ (_, column, comparison, constant)| {
            let (name, kind) = schema.index_of(*column, span)?;
            let narrows = |it: &Cell| span_of(kind, *comparison, it.as_sql()).is_some();
            constant
                .as_ref()
                .is_none_or(narrows)
                .then_some((offer, name, kind))
        });
    let best = usable
        .clone()
        .max_by_key(|(offer, ..)| offer.2 == Comparison::Equal);
    let ((_, column, ..), name, kind) = best?;
    let of_column = usable.filter(|(offer, ..)| offer.1 == *column);
    let conditions = of_column.map(|((at, _, comparison, constant), ..)| {
        let operand = constant.clone().map_or_else(
            || {
                if !arguments.contains(at) {
                    arguments.push(*at);
                }
                Operand::Later(arguments.iter().take_while(|it| *it != at).count())
            },
            Operand::Constant,
        );
        (*comparison, operand)
    });
    Some(ByIndex {
        conditions: conditions.collect(),
        name: name.to_owned(),
        kind,
    })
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

/// As `EXPLAIN` shows it.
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
            (
                self.lookup.is_some() && self.by_index.is_none(),
                "looked up in memory",
            ),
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
