//! `quorate backup`, and the other commands implemented by `quorate-backup`.

mod arguments;
pub(in crate::cli) mod from_etcd;
mod meter;
mod print;
pub(in crate::cli) mod salvage;

use std::time::Duration;

use quorate_backup::restore::Plan;
use quorate_backup::{Archive, BackupError};
use quorate_cluster::environment::{Clock, SystemClock};
use quorate_types::chain;
use serde_json::json;

pub(in crate::cli) use self::arguments::BackupCommand;
use self::meter::ProgressMeter;
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::output::Output;
use crate::cli::signal::stop_signals;

pub(in crate::cli) async fn run(command: BackupCommand, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let (admin, output) = (client.admin(), &mut output);
    match command {
        BackupCommand::Create { save, full, full_every } => {
            let archive = save.place.open(true)?;
            let full_every = if full { Duration::ZERO } else { full_every };
            let saved = save
                .saver(admin, &archive, full_every, &ProgressMeter::show("saving", None))?
                .create()
                .await?;
            print::saved(&saved, &archive, output)?;
            if !saved.backup.last.left_out.is_empty() && !save.allow_incomplete {
                return output.finish(Err(CliError::refused(
                    Exit::Unknown,
                    "the backup was saved, but is incomplete",
                    "remove the cause and run the command again, or accept this with --allow-incomplete",
                )));
            }
        }
        BackupCommand::Follow { save, every, full_every } => {
            let (archive, meter) = (save.place.open(true)?, ProgressMeter::show("saving", None));
            let saver = save.saver(admin, &archive, full_every, &meter)?;
            if !save.allow_incomplete {
                saver.check_includes_users().await?;
            }
            let mut signals = stop_signals()?;
            tokio::select! {
                result = saver.follow(every) => match result? {},
                () = signals.next() => {}
            }
        }
        BackupCommand::List { place } => print::list(place.open(false)?.list().await?, output)?,
        BackupCommand::Describe { place, id } => {
            print::describe(&place.open(false)?.choose(id.as_deref(), None, &[]).await?, output)?
        }
        BackupCommand::Verify { place, id, secret_keys } => {
            let keys = secret_keys.map(|file| {
                quorate_server::secret_keys::read(&file)
                    .map_err(|error| CliError::file("read", &file, error))
            });
            let keys = keys.transpose()?.map(|keys| keys.ids());
            verify(&place.open(false)?, id.as_deref(), keys, output).await?
        }
        BackupCommand::Restore(args) => {
            let (choice, archive) = (args.choice()?, args.place.open(false)?);
            let plan =
                Plan::prepare(&admin, &archive, &choice, &ProgressMeter::show("checking", None))
                    .await?;
            let mut users = None;
            if !args.dry_run {
                let rows = plan.keyspaces.iter().map(|planned| planned.rows).sum();
                users =
                    Some(plan.run(&admin, &ProgressMeter::show("restoring", Some(rows))).await?);
            }
            print::restored(&plan, users, output)?;
        }
        BackupCommand::Expire { place, older_than, dry_run } => {
            let archive = place.open(false)?;
            let expired = archive.expired(SystemClock.now().saturating_sub(older_than)).await?;
            for id in expired.iter().filter(|_| !dry_run) {
                archive.remove(id).await?;
            }
            let verb = if dry_run { "would remove" } else { "removed" };
            let text = format!("{verb} {} backup(s) {}", expired.len(), expired.join(" "));
            output
                .text_or_json(text.trim_end(), &json!({"expired": expired, "dry_run": dry_run}))?;
        }
    }
    output.flush()
}

async fn verify(
    archive: &Archive,
    only: Option<&str>,
    secret_keys: Option<Vec<String>>,
    output: &mut Output,
) -> Result<(), CliError> {
    let mut needed = std::collections::BTreeMap::new();
    let (mut good, mut problems) = (Vec::new(), Vec::new());
    for (id, found) in
        archive.list().await?.into_iter().filter(|(id, _)| only.is_none_or(|only| only == id))
    {
        let checked = match found {
            Ok(Some(backup)) => {
                let meter = ProgressMeter::show("reading", Some(backup.last.rows));
                match archive.verify(&backup, &meter).await {
                    Ok(()) => archive.secret_keys(&backup).await,
                    Err(error) => Err(error),
                }
            }
            Ok(None) => {
                output.notice(&format!("{id} is unfinished"));
                continue;
            }
            Err(error) => Err(error),
        };
        match checked {
            Ok(keys) => {
                let before = problems.len();
                for key in &keys {
                    let subject = format!("{id} needs secret key {key}");
                    match &secret_keys {
                        Some(known) if known.contains(key) => {}
                        Some(_) => problems.push(format!(
                            "{subject}, which is missing from the --secret-keys file"
                        )),
                        None => output.notice(&format!(
                            "{subject}; --secret-keys FILE checks that you have it"
                        )),
                    }
                }
                good.extend((problems.len() == before).then(|| id.clone()));
                needed.insert(id, keys);
            }
            Err(error @ BackupError::Corrupt { .. }) => problems.push(chain(&error)),
            Err(error) => return Err(error.into()),
        }
    }
    if good.is_empty() && problems.is_empty() {
        archive.choose(only, None, &[]).await?;
    }
    if output.is_json() {
        output.json(&json!({"good": good, "problems": problems, "secret_keys": needed}))?;
    } else {
        good.iter().try_for_each(|id| output.line(format_args!("{id}: all files are intact")))?;
        problems.iter().for_each(|problem| output.notice(problem));
    }
    output.finish(if problems.is_empty() {
        Ok(())
    } else {
        Err(CliError::Reported(Exit::DataLoss))
    })
}
