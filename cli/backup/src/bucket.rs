//! The settings of an S3 bucket, from its URL and the environment. `object_store` panics on values that
//! do not fit in a URL or a header, so they are checked here first.

use object_store::ClientConfigKey;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Setting};

use crate::BackupError;

/// Configures a client for `bucket` from the `AWS_*` variables. Surrounding whitespace is ignored, as
/// in a secret that was read from a file, and so are empty variables. Sends no request.
///
/// # Errors
/// [`BackupError::Refused`] names the invalid variable, but never shows its value.
pub(crate) fn s3_builder(
    bucket: &str,
    variables: impl IntoIterator<Item = (String, String)>,
) -> Result<AmazonS3Builder, BackupError> {
    if !is_name(bucket) {
        return Err(BackupError::refused(
            format!("invalid bucket name `{}`", bucket.escape_debug()),
            "specify s3://BUCKET/PATH, and set AWS_ENDPOINT_URL for a server other than Amazon's",
        ));
    }
    let mut builder = AmazonS3Builder::new();
    for (name, value) in variables {
        let value = value.trim();
        let setting = name.to_ascii_lowercase().parse::<Setting>().ok();
        if let Some(setting) = setting.filter(|_| name.starts_with("AWS_") && !value.is_empty()) {
            if let Some(hint) = problem_with(setting, value) {
                return Err(BackupError::refused(format!("invalid {name}"), hint));
            }
            builder = builder.with_config(setting, value);
        }
    }
    let get = |setting| builder.get_config_value(&setting);
    let endpoint = get(Setting::S3Endpoint).or(get(Setting::Endpoint));
    if endpoint.is_some_and(|url| url.to_ascii_lowercase().starts_with("http://")) {
        let allow_http = get(Setting::Client(ClientConfigKey::AllowHttp));
        if allow_http.is_none_or(|value| value == "false") {
            return Err(BackupError::refused(
                "the S3 endpoint does not use TLS",
                "use https://, or set AWS_ALLOW_HTTP=true",
            ));
        }
        // Loading the system's certificates fails if there are none, as in the container image. Without
        // an access key, they may be needed to obtain one.
        if get(Setting::AccessKeyId).is_some() || get(Setting::WebIdentityTokenFile).is_none() {
            let setting = Setting::Client(ClientConfigKey::NoSystemCertificates);
            builder = builder.with_config(setting, "true");
        }
    }
    Ok(builder.with_bucket_name(bucket))
}

fn is_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    !text.is_empty() && text.bytes().all(is_allowed)
}

fn is_base_url(text: &str) -> bool {
    let is_base = |url: reqwest::Url| url.query().is_none() && url.fragment().is_none();
    let has_scheme = |uri: http::Uri| matches!(uri.scheme_str(), Some("http" | "https"));
    text.is_ascii() && text.parse().is_ok_and(has_scheme) && text.parse().is_ok_and(is_base)
}

/// What a valid value of this setting looks like, if `value` is not one.
fn problem_with(setting: Setting, value: &str) -> Option<&'static str> {
    let is_printable = value.bytes().all(|byte| (b' '..=b'~').contains(&byte));
    match setting {
        Setting::Endpoint
        | Setting::S3Endpoint
        | Setting::StsEndpoint
        | Setting::MetadataEndpoint
            if !is_base_url(value) =>
        {
            Some("specify a URL with its scheme, such as https://s3.example.com:9000")
        }
        Setting::Region | Setting::DefaultRegion if !is_name(value) => {
            Some("specify the region's code, such as eu-central-1")
        }
        Setting::AccessKeyId | Setting::Token if !is_printable => {
            Some("the value must be one line of printable ASCII characters")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configure(variables: &[(&str, &str)]) -> Result<AmazonS3Builder, BackupError> {
        let variables = variables.iter();
        s3_builder("b", variables.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())))
    }

    #[test]
    fn invalid_setting_is_named_without_its_value() {
        for (name, value) in [
            ("AWS_ENDPOINT_URL", "127.0.0.1:9000"),
            ("AWS_ENDPOINT_URL", "minio"),
            ("AWS_ENDPOINT_URL", "https://"),
            ("AWS_ENDPOINT_URL", "https://minio:port"),
            ("AWS_ENDPOINT_URL_S3", "https://mini o"),
            ("AWS_REGION", "US East"),
            ("AWS_ACCESS_KEY_ID", "one\ntwo"),
            ("AWS_SESSION_TOKEN", "one\rtwo"),
        ] {
            let error = configure(&[(name, value)]).unwrap_err();
            assert_eq!(error.to_string(), format!("invalid {name}"), "{value}");
        }
        let plain = configure(&[("AWS_ENDPOINT_URL", "http://127.0.0.1:9000")]);
        assert!(plain.unwrap_err().hint().unwrap().contains("AWS_ALLOW_HTTP"));
        for bucket in ["", "my bucket", "minio:9000"] {
            assert!(s3_builder(bucket, []).is_err(), "{bucket}");
        }
    }

    #[test]
    fn whitespace_and_empty_variables_are_ignored_and_http_needs_no_certificates() {
        let certificates = Setting::Client(ClientConfigKey::NoSystemCertificates);
        for (endpoint, skips_certificates) in
            [("http://127.0.0.1:9000\n", "true"), ("https://127.0.0.1", "false")]
        {
            let builder = configure(&[
                ("AWS_ACCESS_KEY_ID", "name\r\n"),
                ("AWS_SESSION_TOKEN", ""),
                ("AWS_ENDPOINT_URL", endpoint),
                ("AWS_ALLOW_HTTP", "true"),
            ])
            .unwrap();
            let get = |setting| builder.get_config_value(&setting);
            assert_eq!(get(Setting::AccessKeyId).as_deref(), Some("name"));
            assert_eq!(get(Setting::Token), None);
            assert_eq!(get(certificates).as_deref(), Some(skips_certificates));
        }
    }
}
