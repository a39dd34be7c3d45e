//! Explicit casts, and the implicit ones that give untyped constants the type of their context.

use pgwire::api::Type as PgType;

use super::types::{Expr, Form, INTEGER, JSON, NUMERIC, REAL, TEXT, TIMESTAMPTZ, Type};
use super::{Result, Translator};
use crate::convert::{self, ARRAY_MAX_ELEMENTS, invalid, number};
use crate::error::SqlError;
use crate::value::{Cell, Kind};

/// The column type for a Postgres type, given the first word of its name.
pub(crate) fn kind_of_type(name: &str) -> Option<Kind> {
    Some(match name {
        "bool" | "boolean" => Kind::Boolean,
        "int" | "int2" | "int4" | "int8" | "integer" | "smallint" | "bigint" | "oid" => {
            Kind::Integer
        }
        "real" | "float" | "float4" | "float8" | "double" => Kind::Real,
        "numeric" | "decimal" => Kind::Numeric,
        "text" | "varchar" | "char" | "character" | "bpchar" | "name" => Kind::Text,
        "bytea" | "blob" => Kind::Blob,
        "json" | "jsonb" => Kind::Json,
        "date" => Kind::Date,
        "timestamp" => Kind::Timestamp,
        "timestamptz" => Kind::TimestampTz,
        "uuid" => Kind::Uuid,
        _ => return None,
    })
}

/// A type as written in a cast.
pub(super) struct TypeName {
    name: String,
    /// The length, or the precision and scale.
    modifiers: Vec<u32>,
    is_array: bool,
}

impl Expr {
    /// Spells a boolean as `true` or `false`, for use as text.
    pub(super) fn spelled(self) -> Expr {
        if let Form::Member(json) = &self.form {
            Expr::new(format!("json_text({json})"), TEXT)
        } else if self.ty.is_boolean() {
            self.call("boolean_text", TEXT)
        } else {
            self
        }
    }
}

impl Translator<'_> {
    pub(super) fn type_name(&mut self) -> Result<TypeName> {
        let mut name = self.input.path()?.join(".").to_ascii_lowercase();
        if self.input.take_any(&["precision", "varying"]) == Some("varying")
            && name.starts_with("char")
        {
            name = "varchar".to_owned();
        }
        let mut modifiers = Vec::new();
        if self.input.take("(") {
            modifiers =
                self.list(|this| this.input.next()?.text.parse().map_err(|_| this.input.error()))?;
            self.input.expect(")")?;
        }
        if !self.input.take("without time zone") && self.input.take("with time zone") {
            name += "tz";
        }
        Ok(TypeName { name, modifiers, is_array: self.input.take("[ ]") })
    }

    pub(super) fn cast_to_named_type(&mut self, mut operand: Expr) -> Result<Expr> {
        let (target, column) = (self.type_name()?, operand.column.take());
        // Postgres names `age::text` as `age`.
        Ok(Expr { column, ..self.cast_to(operand, &target)? })
    }

    /// Translates the rest of `CAST(x AS type)`, which truncates to an integer as in SQLite.
    pub(super) fn cast_call(&mut self) -> Result<Expr> {
        let mut operand = self.expression()?;
        self.input.expect("as")?;
        let target = self.type_name()?;
        self.input.expect(")")?;
        if target.name == "blob" {
            return Ok(Expr::new(format!("CAST({} AS BLOB)", operand.sql), Type::Of(Kind::Blob)));
        }
        if kind_of_type(&target.name) == Some(Kind::Integer) && !target.is_array {
            self.resolve(&mut operand, INTEGER)?;
            operand = operand.call("trunc", Type::Number);
        }
        Ok(Expr { column: None, ..self.cast_to(operand, &target)? })
    }

    pub(super) fn cast_to(&mut self, operand: Expr, target: &TypeName) -> Result<Expr> {
        let name = target.name.as_str();
        let unsupported = |suffix: &str| {
            let hint = "use text, bigint, double precision, numeric, boolean, date, timestamp, timestamptz, \
                        uuid, bytea or json";
            SqlError::unsupported(format!("the type {name}{suffix}"), hint)
        };
        let kind = match kind_of_type(name) {
            Some(kind) => kind,
            None if name == "regclass" => return Ok(operand.call("to_regclass", INTEGER)),
            None if name.starts_with("reg") => return Ok(operand.call("", Type::Dynamic)),
            None => return Err(unsupported("")),
        };
        if target.is_array && target.modifiers.is_empty() {
            if name == "oid" {
                self.infer(&operand, PgType::OID_ARRAY);
            }
            return self.cast_array(operand, kind);
        }
        let cast = self.cast(operand, kind)?;
        let sql = match (kind, &target.modifiers[..]) {
            (_, []) | (Kind::Timestamp | Kind::TimestampTz, [6]) => return Ok(cast),
            (Kind::Numeric, _) if cast.ty == NUMERIC => return Ok(cast),
            (Kind::Numeric, [_]) => format!("round({}, 0)", cast.sql),
            (Kind::Numeric, [_, scale]) => format!("round({}, {scale})", cast.sql),
            (Kind::Text, [length]) if name == "varchar" => {
                format!("substr({}, 1, {length})", cast.sql)
            }
            _ => return Err(unsupported(" with a length or precision")),
        };
        Ok(Expr::new(sql, cast.ty))
    }

    /// Records the type of a parameter. Its first typed use determines it.
    pub(super) fn infer(&mut self, expr: &Expr, ty: PgType) {
        if let (Some(index), Type::Untyped) = (expr.parameter, expr.ty) {
            self.inferred[index].get_or_insert(ty);
        }
    }

    /// Casts an expression. Constants are converted now, so that the planner sees their values.
    pub(super) fn cast(&mut self, operand: Expr, kind: Kind) -> Result<Expr> {
        self.infer(&operand, kind.postgres());
        let ty = if kind == Kind::Numeric { REAL } else { Type::Of(kind) };
        self.uses_time_zone |= (operand.ty == TIMESTAMPTZ) != (ty == TIMESTAMPTZ);
        let cast = match (kind, &operand.form, operand.untyped_text().and_then(number::parse)) {
            (Kind::Numeric, _, Some(long @ Cell::Text(_))) => Expr::number(long),
            (Kind::Numeric, _, Some(number)) => Expr::constant(number, ty),
            (Kind::Text, Form::Member(_), _) => return Ok(operand.spelled()),
            (Kind::Numeric, ..) if operand.ty == NUMERIC => operand.call("", NUMERIC),
            (Kind::Json, ..) => return Ok(operand.spelled().call("json", JSON)),
            (Kind::Text, ..) if operand.ty.is_boolean() => return Ok(operand.spelled()),
            (Kind::Integer, Form::Constant(Cell::Real(real)), _) if operand.parameter.is_none() => {
                // A decimal literal is `numeric` in Postgres, which rounds ties away from zero.
                Expr::constant(convert::cast(Cell::Real(real.round()), kind)?, ty)
            }
            (_, Form::Constant(cell), _) => Expr::constant(convert::cast(cell.clone(), kind)?, ty),
            (Kind::Text, ..) if operand.ty == NUMERIC => {
                Expr::new(format!("({} COLLATE BINARY)", operand.sql), ty)
            }
            (Kind::Text, ..) => Expr::new(format!("CAST({} AS TEXT)", operand.sql), ty),
            _ => operand.call(&format!("cast_{}", kind.postgres().name()), ty),
        };
        Ok(Expr { parameter: operand.parameter, ..cast })
    }

    /// The elements of an array constant or parameter, or `None` if the array is NULL.
    pub(super) fn elements(&mut self, array: Expr, kind: Kind) -> Result<Option<Vec<Expr>>> {
        self.infer(&array, kind.postgres_array());
        let elements = match array.form {
            Form::Array(elements) => elements,
            Form::Constant(Cell::Null) => return Ok(None),
            Form::Constant(cell) => {
                let expected =
                    format!("one-dimensional array of at most {ARRAY_MAX_ELEMENTS} elements");
                let cells = convert::parse_array(&cell.to_string())
                    .ok_or_else(|| invalid(&cell, &expected))?;
                let element = |cell| Expr {
                    parameter: array.parameter,
                    ..Expr::constant(cell, Type::Untyped)
                };
                cells.into_iter().map(element).collect()
            }
            _ => {
                let hint = "for a JSON array, use IN (SELECT e.value FROM json_each(x) e)";
                return Err(SqlError::unsupported(
                    "an array that is not a constant or a parameter",
                    hint,
                ));
            }
        };
        self.charge(size_of_val(&elements[..]))?;
        Ok(Some(elements))
    }

    pub(super) fn cast_array(&mut self, array: Expr, kind: Kind) -> Result<Expr> {
        let Some(elements) = self.elements(array, kind)? else {
            return Ok(Expr::constant(Cell::Null, JSON));
        };
        elements.into_iter().map(|it| self.cast(it, kind)).collect::<Result<_>>().map(Expr::array)
    }

    /// Gives an untyped constant the type `ty`. A string literal that is not a number or a boolean stays
    /// text, because a field of such a type can hold text too.
    pub(super) fn resolve(&mut self, expr: &mut Expr, ty: Type) -> Result<()> {
        let (Type::Untyped, Some(kind), Form::Constant(cell)) = (expr.ty, ty.kind(), &expr.form)
        else {
            return Ok(());
        };
        self.infer(expr, kind.postgres());
        let resolved = match (kind, cell) {
            (_, Cell::Null) => Ok(Expr::constant(Cell::Null, ty)),
            (Kind::Json, _) => Ok(Expr::constant(cell.clone(), ty)),
            (Kind::Integer | Kind::Real | Kind::Numeric, Cell::Text(text)) => {
                number::parse(text).map(Expr::number).ok_or_else(|| invalid(cell, "number"))
            }
            _ => self.cast(expr.clone(), kind),
        };
        match resolved {
            Err(_) if expr.parameter.is_none() && ty.is_number() => expr.ty = TEXT,
            resolved => *expr = Expr { parameter: expr.parameter, ..resolved? },
        }
        Ok(())
    }

    /// Converts an expression to the canonical text of `ty`, if that type has one.
    pub(super) fn encode(&mut self, expr: &mut Expr, ty: Type) -> Result<()> {
        match ty {
            _ if expr.ty == ty => {}
            NUMERIC => *expr = expr.call("numeric_text", ty).collated(),
            Type::Of(kind) if ty.is_encoded() => *expr = self.cast(expr.clone(), kind)?,
            _ => {}
        }
        Ok(())
    }

    /// Converts the alternatives of `CASE`, `coalesce` and the like to their common type, and returns it.
    pub(super) fn unify<'e>(
        &mut self,
        all: impl IntoIterator<Item = &'e mut Expr>,
    ) -> Result<Type> {
        let mut all: Vec<&mut Expr> = all.into_iter().collect();
        let common = |all: &[&mut Expr]| all.iter().map(|it| it.ty).fold(Type::Null, Type::common);
        let ty = common(&all);
        all.iter_mut().try_for_each(|it| self.resolve(it, ty))?;
        let ty = common(&all);
        all.iter_mut().try_for_each(|it| self.encode(it, ty))?;
        Ok(if ty == Type::Untyped { TEXT } else { ty })
    }
}
