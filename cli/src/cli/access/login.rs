//! `quorate login`: saves a cluster's endpoints and the user's credentials as a context.

use std::time::Duration;

use clap::Args;
use futures::future::join_all;
use quorate_client::connection::{AccessToken, Connection};
use quorate_types::Timestamp;
use serde_json::json;

use super::password::PasswordArgs;
use crate::cli::error::CliError;
use crate::cli::global::{GlobalArgs, Session};
use crate::cli::saved_context::{SavedContext, SavedContexts, SavedSession};

/// A discovered node is saved only if it responds within this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate login alice --endpoints node-1.example:7450 --certs-dir certs --context-name production
  quorate login --endpoints https://node-1.example:7450
  export QUORATE_ACCESS_TOKEN=$(quorate login alice --print)

Later commands connect as this user to these endpoints and to the other nodes that responded,
unless flags or environment variables override them. With USER, prompts for the password; the
session expires after 12 hours or when the password changes. Without USER, the client certificate
or access token identifies you; access tokens are not saved.

Contexts are stored in ~/.quorate/contexts.json. List them with `quorate context list`.")]
pub(in crate::cli) struct LoginArgs {
    /// User to log in as, with a password
    #[arg(value_name = "USER")]
    name: Option<String>,
    #[command(flatten)]
    password: PasswordArgs,
    /// Print the login token instead of saving a context; use it like an access token
    #[arg(long, requires = "name")]
    print: bool,
}

pub(in crate::cli) async fn run(args: LoginArgs, global: GlobalArgs) -> Result<(), CliError> {
    let Session { client, mut output } = global.session()?;
    let mut connection = global.connection()?;
    let mut context = global.to_saved_context()?;
    let user = match args.name {
        Some(name) => {
            let password = args.password.read(&name, false)?;
            let login = client.admin().login(&name, &password).await?;
            let ends = Timestamp::from_millis(login.ends_at_ms).to_rfc3339();
            if args.print {
                let object = json!({"name": name, "secret": login.secret, "ends": ends});
                output.text_or_json(login.secret, &object)?;
                return output.flush();
            }
            let secret = login.secret;
            connection.access_token = Some(AccessToken(secret.clone()));
            context.session = Some(SavedSession { secret, ends });
            context.user = Some(name.clone());
            name
        }
        // Verify the credentials now, rather than at the first later command.
        None => client.admin().access().await?.user,
    };
    let others = discover_nodes(&connection).await;
    context.endpoints.extend(others);
    let name = match global.context_name() {
        Some(name) => name.to_owned(),
        None => host_of(&context),
    };
    let mut saved = SavedContexts::load()?;
    saved.contexts.insert(name.clone(), context.clone());
    saved.current = Some(name.clone());
    saved.save()?;
    let ends = context.session.map(|session| session.ends);
    if output.is_json() {
        output.json(&json!({
            "context": name,
            "endpoints": context.endpoints,
            "user": Some(&user).filter(|user| !user.is_empty()),
            "ends": ends,
        }))?;
    } else {
        let as_user = match &*user {
            "" => String::new(),
            user => format!(" as {user}"),
        };
        let until = ends.map_or(String::new(), |ends| format!(", until {ends}"));
        let nodes = context.endpoints.join(",");
        output.line(format_args!("using {nodes}{as_user}{until} (context {name})"))?;
    }
    output.flush()
}

/// Discovers other reachable nodes, so that commands still work when the given endpoints are down.
async fn discover_nodes(connection: &Connection) -> Vec<String> {
    let endpoints_given = &connection.options.endpoints;
    let scheme = endpoints_given.first().and_then(|first| first.split_once("://"));
    let scheme = scheme.map_or(String::new(), |(scheme, _)| format!("{scheme}://"));
    let status_at = async |endpoints: Vec<String>| {
        let mut probe = connection.clone();
        probe.options.endpoints = endpoints;
        probe.options.timeout = probe.options.timeout.min(PROBE_TIMEOUT);
        probe.client()?.admin().status().await
    };
    let Ok(status) = status_at(endpoints_given.clone()).await else {
        return Vec::new();
    };
    let nodes = status.nodes.into_iter();
    let others = nodes.map(|node| format!("{scheme}{}", node.endpoint));
    let others = others.filter(|endpoint| !endpoints_given.contains(endpoint));
    let probes = others.map(async |endpoint| {
        let response = status_at(vec![endpoint.clone()]).await;
        response.is_ok().then_some(endpoint)
    });
    join_all(probes).await.into_iter().flatten().collect()
}

/// The host of the first endpoint, without scheme and port.
fn host_of(context: &SavedContext) -> String {
    let first = context.endpoints.first().map_or("", String::as_str);
    let address = first.split_once("://").map_or(first, |(_, address)| address);
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_matches(['[', ']']).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_is_named_after_first_endpoint() {
        for (endpoint, name) in [
            ("https://node-1.example:7450", "node-1.example"),
            ("127.0.0.1:7450", "127.0.0.1"),
            ("http://[::1]:7450", "::1"),
        ] {
            let context = SavedContext {
                endpoints: vec![endpoint.to_owned(), "other:1".to_owned()],
                ..SavedContext::default()
            };
            assert_eq!(host_of(&context), name);
        }
    }
}
