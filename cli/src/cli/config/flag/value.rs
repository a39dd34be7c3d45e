//! Interprets the VALUE of `flag set` according to the flag's type.

use quorate_client::flags::FlagType;
use serde_json::Value;

use crate::cli::error::CliError;

/// Parses a value of type `kind`, or infers the type if it is `None`. A flag must not change its type by
/// accident, because programs would then use their own default.
pub(super) fn parse_value(text: &str, kind: Option<FlagType>) -> Result<Value, CliError> {
    let json = serde_json::from_str::<Value>(text).ok();
    match (kind, text.trim().to_ascii_lowercase().as_str()) {
        (None | Some(FlagType::Boolean), "true" | "on")
        | (Some(FlagType::Boolean), "yes" | "1") => Ok(true.into()),
        (None | Some(FlagType::Boolean), "false" | "off")
        | (Some(FlagType::Boolean), "no" | "0") => Ok(false.into()),
        (None, _) => Ok(json.unwrap_or_else(|| text.into())),
        (Some(FlagType::String), _) => {
            Ok(json.filter(Value::is_string).unwrap_or_else(|| text.into()))
        }
        (Some(kind), _) => json.filter(|value| kind.takes(value)).ok_or_else(|| {
            let kind = format!("{kind:?}").to_lowercase();
            CliError::usage(
                format!("invalid value {text:?} for a {kind} flag; the flag is unchanged"),
                "`--type TYPE` changes the flag's type",
            )
        }),
    }
}
