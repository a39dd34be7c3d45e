//! Translated expressions and their static types.

use crate::value::{Cell, Kind};

/// What is known about the values of an expression before the query runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Type {
    Of(Kind),
    /// The result of a comparison or a logical operator.
    Condition,
    /// An integer or a real.
    Number,
    /// A field whose values have several types.
    Mixed,
    /// Known only for each row, as for `->>`.
    Dynamic,
    /// A string literal or a parameter, which takes the type of its context.
    Untyped,
    Null,
}

pub(super) const BOOLEAN: Type = Type::Of(Kind::Boolean);
pub(super) const INTEGER: Type = Type::Of(Kind::Integer);
pub(super) const JSON: Type = Type::Of(Kind::Json);
pub(super) const NUMERIC: Type = Type::Of(Kind::Numeric);
pub(super) const REAL: Type = Type::Of(Kind::Real);
pub(super) const TEXT: Type = Type::Of(Kind::Text);
pub(super) const TIMESTAMPTZ: Type = Type::Of(Kind::TimestampTz);
pub(super) const UUID: Type = Type::Of(Kind::Uuid);

impl Type {
    /// The type that a client is told if there are no rows to infer it from.
    pub(crate) fn kind(self) -> Option<Kind> {
        match self {
            Self::Of(kind) => Some(kind),
            Self::Condition => Some(Kind::Boolean),
            Self::Number => Some(Kind::Real),
            Self::Mixed | Self::Dynamic | Self::Untyped | Self::Null => None,
        }
    }

    /// Whether SQLite represents the values as numbers.
    pub(super) fn is_number(self) -> bool {
        matches!(self.kind(), Some(Kind::Boolean | Kind::Integer | Kind::Real))
    }

    pub(super) fn is_boolean(self) -> bool {
        self.kind() == Some(Kind::Boolean)
    }

    pub(super) fn is_time(self) -> bool {
        self.kind().is_some_and(Kind::is_time)
    }

    /// Whether the values are text in a canonical form, to which others must be converted for comparison.
    pub(super) fn is_encoded(self) -> bool {
        self.is_time() || matches!(self, NUMERIC | UUID)
    }

    /// The type that holds the values of both types.
    pub(super) fn common(self, other: Type) -> Type {
        match (self, other) {
            _ if self == other => self,
            (Self::Null, ty) | (ty, Self::Null) => ty,
            (Self::Untyped, ty) | (ty, Self::Untyped) => ty,
            _ if self.is_time() || other.is_time() => TIMESTAMPTZ,
            (ty @ (NUMERIC | UUID), _) | (_, ty @ (NUMERIC | UUID)) => ty,
            _ if !self.is_number() || !other.is_number() => Self::Dynamic,
            _ if self.is_boolean() && other.is_boolean() => Self::Condition,
            (REAL, _) | (_, REAL) => REAL,
            (Self::Number, _) | (_, Self::Number) => Self::Number,
            _ => INTEGER,
        }
    }
}

/// An expression in SQLite's dialect.
#[derive(Clone, Debug)]
pub(super) struct Expr {
    pub(super) sql: String,
    pub(super) ty: Type,
    pub(super) form: Form,
    /// The index of the parameter that the value comes from.
    pub(super) parameter: Option<usize>,
    /// The column that the expression reads or casts, which names the result.
    pub(super) column: Option<Box<super::Attribute>>,
}

/// The syntactic forms that need special treatment as operands.
#[derive(Clone, Debug)]
pub(super) enum Form {
    Constant(Cell),
    Column,
    Array(Vec<Expr>),
    Row(Vec<Expr>),
    /// `a ->> b`, with the SQL of `a -> b`.
    Member(String),
    /// `a || b` without parentheses.
    Concatenation,
    Other,
}

impl Expr {
    pub(super) fn new(sql: impl Into<String>, ty: Type) -> Expr {
        Expr { sql: sql.into(), ty, form: Form::Other, parameter: None, column: None }
    }

    pub(super) fn with_form(self, form: Form) -> Expr {
        Expr { form, ..self }
    }

    pub(super) fn constant(cell: Cell, ty: Type) -> Expr {
        Expr::new(cell.literal(), ty).collated().with_form(Form::Constant(cell))
    }

    /// A constant from the result of `number::parse`.
    pub(super) fn number(cell: Cell) -> Expr {
        let ty = match cell {
            Cell::Integer(_) => INTEGER,
            Cell::Text(_) => NUMERIC,
            _ => REAL,
        };
        Expr::constant(cell, ty)
    }

    pub(super) fn array(elements: Vec<Expr>) -> Expr {
        Expr::new(format!("json_array({})", joined(&elements)), JSON)
            .with_form(Form::Array(elements))
    }

    pub(super) fn row(fields: Vec<Expr>) -> Expr {
        Expr::new(format!("({})", joined(&fields)), Type::Dynamic).with_form(Form::Row(fields))
    }

    /// Applies a function of one argument.
    pub(super) fn call(&self, function: &str, ty: Type) -> Expr {
        Expr::new(format!("{function}({})", self.sql), ty)
    }

    /// Makes a `numeric` result sort by value. SQLite drops a column's collation in most expressions.
    pub(super) fn collated(mut self) -> Expr {
        if self.ty == NUMERIC {
            self.sql = format!("(CAST({} AS TEXT) COLLATE by_value)", self.sql);
        }
        self
    }

    /// SQLite passes a `COLLATE` on to the enclosing expressions, even from the condition of a `CASE`.
    pub(super) fn without_inherited_collation(mut self) -> Expr {
        let is_computed_text = self.ty != NUMERIC
            && !self.ty.is_number()
            && matches!(self.form, Form::Other | Form::Concatenation);
        // The names of a query's own collations are quoted.
        if is_computed_text
            && self.sql.contains("COLLATE by_value")
            && !self.sql.contains("COLLATE \"")
        {
            self.sql = format!("(({}) COLLATE BINARY)", self.sql);
        }
        self
    }

    /// The text of a string literal or parameter that has no type yet.
    pub(super) fn untyped_text(&self) -> Option<&str> {
        match (&self.form, self.ty) {
            (Form::Constant(Cell::Text(text)), Type::Untyped) => Some(text),
            _ => None,
        }
    }

    pub(super) fn as_column(&self) -> Option<&super::Attribute> {
        self.column.as_deref().filter(|_| matches!(self.form, Form::Column))
    }
}

/// The SQL of the expressions, separated by commas.
pub(super) fn joined(expressions: &[Expr]) -> String {
    expressions.iter().map(|it| it.sql.as_str()).collect::<Vec<_>>().join(", ")
}
