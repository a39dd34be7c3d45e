//! `quorate touch`: sets a key's TTL.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use quorate_client::{WriteOptions, Written};
use quorate_types::parse_duration;

use super::consistency::LevelArgs;
use super::get::not_found;
use super::put;
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::input;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate touch sessions/7 --ttl 30m

Prints the key's new revision. A missing key is not created.")]
pub(in crate::cli) struct TouchArgs {
    /// Key (used as raw bytes)
    key: OsString,
    /// Time to live of the key, from now [default: the keyspace's TTL]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    ttl: Option<Duration>,
    #[command(flatten)]
    level: LevelArgs,
}

pub(in crate::cli) async fn run(args: TouchArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let key = input::argument(&args.key);
    let options = WriteOptions { ttl: args.ttl, ..args.level.write()? };
    let touched = client.touch_with(key.clone(), options).await?;
    args.level.save_token(&touched.receipt)?;
    if !touched.found {
        return Err(not_found(&key, client.keyspace_name(), None));
    }
    let written =
        Written { revision: touched.revision, dot: String::new(), receipt: touched.receipt };
    put::print(&mut output, &key, &written)
}
