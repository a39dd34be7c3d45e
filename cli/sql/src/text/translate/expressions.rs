//! Operators, parsed by precedence climbing. The levels are SQLite's, so the output needs no new parentheses.

use super::types::{BOOLEAN, Expr, Form, INTEGER, JSON, NUMERIC, TEXT, Type};
use super::{Result, Translator};
use crate::convert::number;
use crate::error::SqlError;
use crate::text::quote_name;
use crate::text::tokens::TokenKind;
use crate::value::{Cell, Kind};

/// How tightly an operator binds, from loosest to tightest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Precedence {
    Lowest,
    Or,
    And,
    Equality,
    Order,
    Bitwise,
    Sum,
    Product,
    Concatenation,
    Collate,
    Postfix,
}

fn precedence(operator: &str) -> Option<Precedence> {
    Some(match operator {
        "or" => Precedence::Or,
        "and" => Precedence::And,
        "=" | "==" | "<>" | "!=" | "is" | "isnull" | "notnull" | "not" | "in" | "between"
        | "like" | "ilike" | "glob" | "regexp" | "match" | "~" | "!~" | "~*" | "!~*"
        | "operator" => Precedence::Equality,
        "<" | "<=" | ">" | ">=" => Precedence::Order,
        "&" | "|" | "<<" | ">>" => Precedence::Bitwise,
        "+" | "-" => Precedence::Sum,
        "*" | "/" | "%" => Precedence::Product,
        "||" | "->" | "->>" => Precedence::Concatenation,
        "collate" => Precedence::Collate,
        "::" | "[" | "@>" | "<@" | "#>" | "#>>" | "&&" | "?" | "^" => Precedence::Postfix,
        _ => return None,
    })
}

impl Translator<'_> {
    pub(super) fn expression(&mut self) -> Result<Expr> {
        self.above(Precedence::Lowest)
    }

    pub(super) fn condition(&mut self) -> Result<Expr> {
        let mut expr = self.expression()?;
        self.require_boolean(&mut expr).map(|()| expr)
    }

    /// Parses a list, which may be empty, and its closing bracket.
    pub(super) fn expressions_until(&mut self, close: &str) -> Result<Vec<Expr>> {
        let list = if self.input.is_at(close) { Vec::new() } else { self.list(Self::expression)? };
        self.input.expect(close).map(|()| list)
    }

    /// Parses an expression whose operators bind more tightly than `floor`.
    pub(super) fn above(&mut self, floor: Precedence) -> Result<Expr> {
        self.nested(|this| {
            let mut left = this.prefixed()?;
            loop {
                this.charge(left.sql.len())?;
                let next = this
                    .input
                    .peek(0)
                    .filter(|it| matches!(it.class, TokenKind::Word | TokenKind::Symbol));
                let operator = next.map(|it| it.name()).unwrap_or_default();
                let is_alias = operator == "operator" && !this.input.is_at("operator (");
                let Some(level) = precedence(&operator).filter(|level| *level > floor && !is_alias)
                else {
                    return Ok(left.without_inherited_collation());
                };
                this.input.position += 1;
                left = this.infix(left.without_inherited_collation(), &operator, level)?;
            }
        })
    }

    fn prefixed(&mut self) -> Result<Expr> {
        if self.input.take("not") {
            let mut operand = self.above(Precedence::And)?;
            self.require_boolean(&mut operand)?;
            return Ok(Expr::new(format!("NOT {}", operand.sql), Type::Condition));
        }
        let Some(sign) = self.input.take_any(&["-", "+", "~"]) else {
            return self.operand();
        };
        let mut operand = self.above(Precedence::Collate)?;
        if sign == "+" {
            return Ok(Expr::new(format!("+{}", operand.sql), operand.ty));
        }
        self.resolve(&mut operand, Type::Number)?;
        if sign == "~" {
            return Ok(operand.call("~to_number", INTEGER));
        }
        if let Form::Constant(cell) = &operand.form
            && let Some(negated) = number::parse(&format!("-{cell}"))
        {
            return Ok(Expr::number(negated));
        }
        self.arithmetic(Expr::number(Cell::Integer(0)), "-", operand)
    }

    fn infix(&mut self, mut left: Expr, operator: &str, level: Precedence) -> Result<Expr> {
        match level {
            Precedence::Equality | Precedence::Order => {
                return self.predicate(left, operator, level);
            }
            Precedence::Collate | Precedence::Postfix => return self.postfix(left, operator),
            _ => {}
        }
        let mut right = self.above(level)?;
        let ty = match operator {
            "and" | "or" => {
                self.require_boolean(&mut left)?;
                self.require_boolean(&mut right)?;
                Type::Condition
            }
            "||" if left.ty == JSON && right.ty == JSON => {
                return Err(SqlError::unsupported(
                    "|| between JSON values or arrays",
                    "use json_patch(), or cast to text",
                ));
            }
            "||" => {
                let sql = format!("{} || {}", left.spelled().sql, right.spelled().sql);
                return Ok(Expr::new(sql, TEXT).with_form(Form::Concatenation));
            }
            "->" => JSON,
            "->>" => {
                let json = format!("{} -> {}", left.sql, right.sql);
                return Ok(Expr::new(format!("json_scalar({json})"), Type::Dynamic)
                    .with_form(Form::Member(json)));
            }
            _ if level == Precedence::Bitwise => {
                for operand in [&mut left, &mut right] {
                    self.resolve(operand, INTEGER)?;
                    *operand = operand.call("to_number", INTEGER);
                }
                INTEGER
            }
            _ => return self.arithmetic(left, operator, right),
        };
        Ok(Expr::new(format!("{} {operator} {}", left.sql, right.sql), ty))
    }

    fn postfix(&mut self, left: Expr, operator: &str) -> Result<Expr> {
        match operator {
            "::" => self.cast_to_named_type(left),
            "collate" => Ok(match self.input.path()?.concat().as_str() {
                "default" | "C" => left,
                name => {
                    let ty = if left.ty == Type::Untyped { TEXT } else { left.ty };
                    Expr::new(format!("{} COLLATE {}", left.sql, quote_name(name)), ty)
                }
            }),
            "[" => {
                let position = self.input.next()?.text.parse::<usize>();
                let (Form::Array(elements), Ok(position), true) =
                    (left.form, position, self.input.take("]"))
                else {
                    return Err(SqlError::unsupported(
                        "a subscript",
                        "use ->>, which counts from 0",
                    ));
                };
                let element = elements.into_iter().nth(position.wrapping_sub(1));
                Ok(element.map_or(Expr::constant(Cell::Null, Type::Null), |it| it.call("", it.ty)))
            }
            _ => Err(SqlError::unsupported(
                format!("the operator {operator}"),
                "for JSON and arrays, use ->, ->> or json_each()",
            )),
        }
    }

    fn arithmetic(&mut self, mut left: Expr, operator: &str, mut right: Expr) -> Result<Expr> {
        for operand in [&left, &right] {
            if operand.ty.is_time() {
                let hint = "use unixepoch(x), or datetime(x, '+1 day')";
                return Err(SqlError::unsupported(
                    format!("{operator} on a date or timestamp"),
                    hint,
                ));
            }
            if matches!(operand.form, Form::Concatenation) {
                let hint = "SQLite and Postgres group them differently: add parentheses";
                return Err(SqlError::unsupported(format!("|| next to {operator}"), hint));
            }
        }
        self.resolve(&mut left, arithmetic_type(right.ty))?;
        self.resolve(&mut right, arithmetic_type(left.ty))?;
        let ty = arithmetic_type(left.ty).common(arithmetic_type(right.ty));
        // A real expression, such as `coalesce(price, 1)`, can evaluate to an integer.
        if operator == "/"
            && (ty == Type::Of(Kind::Real) || left.ty == NUMERIC || right.ty == NUMERIC)
        {
            right = self.cast(right, Kind::Real)?;
        }
        Ok(Expr::new(format!("calculate({}, '{operator}', {})", left.sql, right.sql), ty))
    }

    /// SQLite reads the text `true` as the number 0.
    pub(super) fn require_boolean(&mut self, expr: &mut Expr) -> Result<()> {
        self.resolve(expr, BOOLEAN)?;
        if !expr.ty.is_number() {
            *expr = expr.call("to_truth", Type::Condition);
        }
        Ok(())
    }
}

/// The type of an operand after its conversion to a number.
pub(super) fn arithmetic_type(ty: Type) -> Type {
    match ty {
        _ if ty.is_boolean() => INTEGER,
        _ if ty.is_number() => ty,
        _ => Type::Number,
    }
}
