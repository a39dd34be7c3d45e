//! `FROM` clauses and name resolution. SQLite ignores case in names, but JSON does not, so a field's exact
//! spelling takes precedence.

use super::types::{Expr, Form, Type};
use super::{Result, Translator};
use crate::error::SqlError;
use crate::text::quote_name;

const JOIN_WORDS: [&str; 7] = ["natural", "left", "right", "full", "outer", "inner", "cross"];

/// A column of a table, view or subquery.
#[derive(Clone, Debug)]
pub(crate) struct Attribute {
    /// The name that SQLite knows.
    pub(crate) name: String,
    /// The field's name or the alias. `name` has a suffix if this collides with another column.
    pub(crate) spelling: String,
    /// The name in a result, if it is not SQLite's.
    pub(crate) title: Option<String>,
    pub(crate) ty: Type,
    /// Whether `*` omits the column.
    pub(crate) is_hidden: bool,
    /// Whether the column belongs to a keyspace, so that SQLite converts the values compared with it.
    pub(crate) is_stored: bool,
    /// Whether the column holds the terms of an index on `lower(…)`.
    pub(crate) is_lowercase: bool,
}

impl Attribute {
    pub(crate) fn new(name: &str, ty: Type) -> Attribute {
        Attribute {
            name: name.to_owned(),
            spelling: name.to_owned(),
            title: None,
            ty,
            is_hidden: false,
            is_stored: false,
            is_lowercase: false,
        }
    }
}

/// A table under the name that the query uses for it.
#[derive(Default)]
pub(super) struct Relation {
    pub(super) name: String,
    pub(super) columns: Vec<Attribute>,
    /// The columns that `USING` or `NATURAL` merges with those of an earlier table.
    pub(super) merged: Vec<String>,
}

/// The names that one `SELECT` introduces.
#[derive(Default)]
pub(super) struct Scope {
    relations: Vec<Relation>,
    pub(super) outputs: Vec<Attribute>,
}

impl Scope {
    fn columns<'s>(
        &'s self,
        table: Option<&'s str>,
    ) -> impl Iterator<Item = &'s Attribute> + Clone {
        let relations = self
            .relations
            .iter()
            .filter(move |it| table.is_none_or(|name| it.name.eq_ignore_ascii_case(name)));
        relations.flat_map(move |relation| {
            let is_merged =
                |name: &str| relation.merged.iter().any(|it| it.eq_ignore_ascii_case(name));
            relation.columns.iter().filter(move |it| table.is_some() || !is_merged(&it.name))
        })
    }

    /// The columns of `*` or `table.*`.
    pub(super) fn star(&self, table: Option<&str>) -> Vec<Attribute> {
        self.columns(table).filter(|it| !it.is_hidden).cloned().collect()
    }
}

/// Finds a column by its exact spelling, or else ignoring case.
fn find<'s>(
    mut columns: impl Iterator<Item = &'s Attribute> + Clone,
    name: &str,
) -> Result<Option<&'s Attribute>> {
    let mut alike = columns.clone().filter(|it| it.spelling.eq_ignore_ascii_case(name));
    let exact = alike.clone().find(|it| it.spelling == name);
    match (exact, alike.next()) {
        (Some(exact), _) => Ok(Some(exact)),
        (None, None) => Ok(columns.find(|it| it.name.eq_ignore_ascii_case(name))),
        (None, Some(first)) => match alike.find(|it| it.spelling != first.spelling) {
            None => Ok(Some(first)),
            Some(other) => Err(SqlError::Invalid(format!(
                "ambiguous column name {name}: write {} or {}",
                quote_name(&first.spelling),
                quote_name(&other.spelling)
            ))),
        },
    }
}

pub(super) fn quoted(names: &[String], separator: &str) -> String {
    names.iter().map(|name| quote_name(name)).collect::<Vec<_>>().join(separator)
}

/// The memory that a copy of the columns takes.
pub(super) fn size_bytes(columns: &[Attribute]) -> usize {
    columns.iter().map(|it| size_of::<Attribute>() + 2 * it.name.len()).sum()
}

impl Translator<'_> {
    pub(super) fn scope(&mut self) -> &mut Scope {
        self.scopes.last_mut().expect("each SELECT opens a scope")
    }

    /// Resolves `column` or `table.column`.
    pub(super) fn column(&mut self, mut path: Vec<String>) -> Result<Expr> {
        let relations = self.scopes.iter().flat_map(|it| &it.relations);
        self.charge(relations.map(|it| 1 + it.columns.len() * (1 + it.merged.len())).sum())?;
        let name = path.pop().unwrap_or_default();
        let table = path.last().map(String::as_str);
        let mut found = None;
        for scope in self.scopes.iter().rev() {
            found = find(scope.columns(table), &name)?;
            if found.is_none() && table.is_none() {
                found = find(scope.outputs.iter(), &name)?;
            }
            if found.is_some() {
                break;
            }
        }
        let mut column = found.cloned().unwrap_or_else(|| Attribute::new(&name, Type::Dynamic));
        if column.spelling == name && column.name != name {
            column.title = Some(name);
        }
        path.push(column.name.clone());
        let mut expr = Expr::new(quoted(&path, "."), column.ty).with_form(Form::Column);
        expr.column = Some(Box::new(column));
        Ok(expr)
    }

    /// Translates the tables after `FROM`, and adds them to the scope.
    pub(super) fn joins(&mut self) -> Result<String> {
        let mut sql = self.table()?;
        loop {
            let mut words: Vec<_> =
                std::iter::from_fn(|| self.input.take_any(&JOIN_WORDS)).collect();
            match self.input.take_any(&["join", ","]) {
                Some(word) => words.push(word),
                None if words.is_empty() => return Ok(sql),
                None => return Err(self.input.error()),
            }
            sql += &format!(" {} {}", words.join(" "), self.table()?);
            if words.contains(&"natural") {
                self.merge_columns(None)?;
            } else if self.input.take("on") {
                sql += &format!(" ON {}", self.condition()?.sql);
            } else if self.input.take("using") {
                let names = self.names()?;
                sql += &format!(" USING ({})", quoted(&names, ", "));
                self.merge_columns(Some(&names))?;
            }
        }
    }

    /// Merges the last table's columns with the earlier ones of the same name: those in `using`, or all.
    fn merge_columns(&mut self, using: Option<&[String]>) -> Result<()> {
        let mut right = self.scope().relations.pop().unwrap_or_default();
        let left = self.scope().star(None);
        self.charge(
            (left.len() + using.map_or(0, <[_]>::len)) * right.columns.len() + size_bytes(&left),
        )?;
        for column in right.columns.iter().filter(|it| !it.is_hidden) {
            let is_same = |name: &String| name.eq_ignore_ascii_case(&column.spelling);
            if using.is_some_and(|names| !names.iter().any(is_same)) {
                continue;
            }
            for other in left.iter().filter(|it| is_same(&it.spelling)) {
                let is_alike = other.spelling != column.spelling
                    && !(is_same(&other.name) && is_same(&column.name));
                if is_alike || (other.ty != column.ty && other.ty.common(column.ty).is_encoded()) {
                    let feature = format!(
                        "a join by the name {}, whose case or type differs,",
                        column.spelling
                    );
                    return Err(SqlError::unsupported(feature, "use JOIN … ON"));
                }
                right.merged.push(column.name.clone());
            }
        }
        self.scope().relations.push(right);
        Ok(())
    }

    /// Parses an optional list of names in parentheses.
    pub(super) fn names(&mut self) -> Result<Vec<String>> {
        if !self.input.take("(") {
            return Ok(Vec::new());
        }
        let names = self.list(|this| this.input.name())?;
        self.input.expect(")").map(|()| names)
    }

    fn table(&mut self) -> Result<String> {
        let mut relation = Relation::default();
        let first = self.scope().relations.len();
        let mut sql = if self.input.take("(") {
            let inner = if self.input.is_at_query() {
                // A subquery cannot refer to the other tables of its `FROM` clause.
                let scope = std::mem::take(self.scope());
                let query = self.query(None)?;
                *self.scope() = scope;
                relation.columns = query.columns;
                query.sql
            } else {
                self.nested(Self::joins)?
            };
            self.input.expect(")")?;
            format!("({inner})")
        } else {
            self.named_table(&mut relation)?
        };
        if let Some(alias) = self.input.alias()? {
            sql += &format!(" AS {}", quote_name(&alias));
            relation.name = alias;
            relation
                .columns
                .extend(self.scope().relations.drain(first..).flat_map(|it| it.columns));
        }
        self.input.take("not indexed");
        self.charge(sql.len() + size_bytes(&relation.columns) + self.ctes.len())?;
        self.scope().relations.push(relation);
        Ok(sql)
    }

    /// Translates a table's name or a table-valued function.
    pub(super) fn named_table(&mut self, relation: &mut Relation) -> Result<String> {
        let path = self.input.path()?;
        let name = path.last().map(|it| it.to_ascii_lowercase()).unwrap_or_default();
        let mut sql = quoted(&path, ".");
        if self.input.take("(") {
            let mut arguments = self.expressions_until(")")?;
            self.signature(&name, &mut arguments)?;
            sql += &format!("({})", super::types::joined(&arguments));
        }
        relation.columns = match self.ctes.iter().rfind(|it| it.name.eq_ignore_ascii_case(&name)) {
            Some(cte) => cte.columns.clone(),
            None => (self.tables)(&path.join(".").to_ascii_lowercase())?,
        };
        relation.name = name;
        Ok(sql)
    }
}
