//! Operands: literals, parameters, names, parentheses, subqueries and `CASE`.

use pgwire::api::Type as PgType;

use super::casts::kind_of_type;
use super::types::{Expr, Form, INTEGER, TEXT, Type};
use super::{Result, Translator};
use crate::convert::number;
use crate::error::SqlError;
use crate::text::tokens::{Token, TokenKind};
use crate::value::{Cell, Kind};

impl Translator<'_> {
    pub(super) fn operand(&mut self) -> Result<Expr> {
        let token = self.input.next()?;
        match token.class {
            TokenKind::Literal => return literal(token),
            TokenKind::Parameter => return self.parameter(token),
            _ if token.text.starts_with(['?', ':', '@', '$']) => {
                return Err(SqlError::Invalid(
                    "parameters must be written as $1, $2, …".to_owned(),
                ));
            }
            _ => {}
        }
        let word = token.text.to_ascii_lowercase();
        Ok(match word.as_str() {
            "(" => self.parenthesized()?,
            "null" => Expr { sql: token.text.clone(), ..Expr::constant(Cell::Null, Type::Null) },
            "true" | "false" => Expr::new(&token.text, Type::Condition),
            "current_date" => Expr::new(word, Type::Of(Kind::Date)),
            "current_time" => Expr::new(word, TEXT),
            "current_timestamp" => Expr::new(word, Type::Of(Kind::Timestamp)),
            "current_user" | "session_user" | "current_schema" | "current_catalog"
                if !self.input.is_at("(") =>
            {
                Expr::new(format!("{word}()"), TEXT)
            }
            "case" => self.case()?,
            "cast" if self.input.take("(") => self.cast_call()?,
            "exists" if self.input.take("(") => {
                let query = self.query(None)?;
                self.input.expect(")")?;
                Expr::new(format!("EXISTS ({})", query.sql), Type::Condition)
            }
            "array" if self.input.take("[") => Expr::array(self.expressions_until("]")?),
            _ => {
                let is_type =
                    kind_of_type(&word).is_some() || matches!(&*word, "interval" | "time");
                let has_text = self
                    .input
                    .peek(0)
                    .is_some_and(|it| it.text.starts_with('\'') || it.is_any(&["with", "without"]));
                self.input.position -= 1;
                if is_type && has_text && word != "name" {
                    let target = self.type_name()?;
                    let text = self.nested(Self::operand)?;
                    return self.cast_to(text, &target);
                }
                let path = self.input.path()?;
                if self.input.take("(") {
                    self.call(&path.join(".").to_ascii_lowercase())?
                } else {
                    self.column(path)?
                }
            }
        })
    }

    fn parameter(&mut self, token: &Token) -> Result<Expr> {
        let index = token.text[1..].parse::<usize>().ok().and_then(|it| it.checked_sub(1));
        let parameter = index.and_then(|index| self.parameters.get(index));
        let parameter = parameter
            .ok_or_else(|| SqlError::Invalid(format!("there is no parameter {}", token.text)))?;
        let mut expr =
            Expr::constant(parameter.text.clone().map_or(Cell::Null, Cell::Text), Type::Untyped);
        expr.parameter = index;
        let declared = parameter.declared.as_ref().map_or("text", PgType::name);
        let element = declared.strip_prefix('_');
        match kind_of_type(element.unwrap_or(declared)) {
            // Some drivers declare every string as text, whatever it is compared with.
            None | Some(Kind::Text) => Ok(expr),
            Some(kind) if element.is_some() => self.cast_array(expr, kind),
            Some(kind) => self.cast(expr, kind),
        }
    }

    fn parenthesized(&mut self) -> Result<Expr> {
        if self.input.is_at_query() {
            let query = self.query(None)?;
            self.input.expect(")")?;
            let ty = match &query.columns[..] {
                [column] => column.ty,
                _ => Type::Dynamic,
            };
            return Ok(Expr::new(format!("({})", query.sql), ty).collated());
        }
        Ok(match <[Expr; 1]>::try_from(self.expressions_until(")")?) {
            Ok([inner]) if matches!(inner.form, Form::Other | Form::Concatenation) => {
                inner.call("", inner.ty)
            }
            Ok([inner]) => inner,
            Err(fields) => Expr::row(fields),
        })
    }

    fn case(&mut self) -> Result<Expr> {
        let mut subject = (!self.input.is_at("when")).then(|| self.expression()).transpose()?;
        let (mut tests, mut results) = (Vec::new(), Vec::new());
        while self.input.take("when") {
            tests.push(if subject.is_some() { self.expression()? } else { self.condition()? });
            self.input.expect("then")?;
            results.push(self.expression()?);
        }
        if self.input.take("else") {
            results.push(self.expression()?);
        }
        self.input.expect("end")?;
        if let Some(subject) = &mut subject {
            self.make_comparable(subject, "=", &mut tests)?;
        }
        let ty = self.unify(&mut results)?;
        let mut sql = format!("CASE {}", subject.map(|it| it.sql).unwrap_or_default());
        for (at, result) in results.iter().enumerate() {
            sql += &match tests.get(at) {
                Some(test) => format!(" WHEN {} THEN {}", test.sql, result.sql),
                None => format!(" ELSE {}", result.sql),
            };
        }
        Ok(Expr::new(sql + " END", ty).collated())
    }
}

fn literal(token: &Token) -> Result<Expr> {
    let sql = token.text.clone();
    Ok(match sql.as_bytes()[0] {
        b'\'' => Expr::constant(Cell::Text(token.unquoted()), Type::Untyped),
        b'e' | b'E' => Expr::constant(Cell::Text(unescaped(token)?), Type::Untyped),
        b'x' | b'X' => Expr::new(sql, Type::Of(Kind::Blob)),
        _ => match number::parse(&sql.replace('_', "")) {
            Some(long @ Cell::Text(_)) => Expr::number(long),
            Some(cell) => Expr { sql, ..Expr::number(cell) },
            // Hexadecimal, or a mistake that SQLite reports.
            None => Expr::new(sql, INTEGER),
        },
    })
}

/// Decodes an escape string such as `E'a\n'`.
fn unescaped(token: &Token) -> Result<String> {
    let mut chars = token.text[2..token.text.len() - 1].chars();
    let mut text = String::new();
    while let Some(c) = chars.next() {
        let second = matches!(c, '\\' | '\'').then(|| chars.next()).flatten();
        text.push(match second {
            None => c,
            Some('n') => '\n',
            Some('r') => '\r',
            Some('t') => '\t',
            Some(other) if other.is_ascii_alphanumeric() => {
                let feature = format!("the escape \\{other}");
                return Err(SqlError::unsupported(feature, "write the character itself"));
            }
            Some(other) => other,
        });
    }
    Ok(text)
}
