//! Access tokens: the file with the client's own token, and the methods that manage the tokens of a
//! cluster.
//!
//! A client without a certificate identifies itself with a token, which is a secret text. It sends
//! the token in the header `authorization: Bearer TOKEN` of each request, and only over TLS.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use portwarden_dialer::reloaded::Reloaded;
use portwarden_proto::{methods, v1};
pub use portwarden_util::secret::TOKEN_PREFIX;
use portwarden_util::secret::redact;
use portwarden_util::text::{FILE_MAX_BYTES, read_file};
use tonic::metadata::AsciiMetadataValue;

use crate::{Client, Result};

/// A file that contains no usable access token. The message never contains the content of the file.
#[derive(Debug, thiserror::Error)]
#[error("{}: {problem}", .file.display())]
pub struct TokenFileError {
    pub file: PathBuf,
    pub problem: String,
}

/// The file with the access token of a client, for [`Options::token`](crate::Options::token).
///
/// The client reads the file again within a second after a change, so a token can be replaced while
/// it runs. Write the new file under another name, and then rename it.
#[derive(Debug, Clone)]
pub struct TokenFile(Arc<Reloaded<AsciiMetadataValue>>);

impl TokenFile {
    /// # Errors
    ///
    /// The errors of [`read_token`].
    pub fn load(file: PathBuf) -> Result<TokenFile, TokenFileError> {
        Reloaded::new(vec![file.clone()], move || read_header(&file)).map(TokenFile)
    }

    /// The value of the header `authorization`. Logs show only that there is one.
    pub(crate) fn header(&self) -> AsciiMetadataValue {
        self.0.current()
    }
}

/// Reads the token in a file, which must have exactly one line.
///
/// # Errors
///
/// Fails if the file cannot be read, or does not contain exactly one word of printable ASCII.
pub fn read_token(file: &Path) -> Result<String, TokenFileError> {
    let shown = || redact(&file.to_string_lossy()).into_owned().into();
    let error = |problem| TokenFileError { file: shown(), problem };
    let text = read_file(file, FILE_MAX_BYTES).map_err(|cause| {
        if file.as_os_str().as_encoded_bytes().starts_with(TOKEN_PREFIX.as_bytes()) {
            let problem = "this is an access token: write it to a file, and pass the path".into();
            return TokenFileError { file: format!("{TOKEN_PREFIX}…").into(), problem };
        }
        error(cause.to_string())
    })?;
    let token = text.trim();
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(error("must have one line with an access token, and nothing else".into()));
    }
    Ok(token.into())
}

fn read_header(file: &Path) -> Result<AsciiMetadataValue, TokenFileError> {
    let value = format!("Bearer {}", read_token(file)?);
    let mut value = AsciiMetadataValue::try_from(value)
        .map_err(|error| TokenFileError { file: file.into(), problem: error.to_string() })?;
    value.set_sensitive(true);
    Ok(value)
}

impl Client {
    /// Creates an access token with this name, role and scope. `hash` is the SHA-256 of its text,
    /// which the caller chooses and keeps secret. The text needs at least 256 random bits.
    ///
    /// # Errors
    ///
    /// `ALREADY_EXISTS` if a different token has this name, or a [common
    /// error](Client#common-errors).
    pub async fn create_token(
        &self,
        token: v1::AccessToken,
        hash: [u8; 32],
    ) -> Result<v1::CreateTokenResponse> {
        let request = v1::CreateTokenRequest { token: Some(token), hash: hash.into() };
        self.call(methods::TOKEN_CREATE, request).await
    }

    /// Creates the first access token of a cluster, with the role `admin`.
    ///
    /// This works once. The client must identify itself with the file `bootstrap-secret` of the
    /// node that it calls. Each node has another secret, so the client must have a single endpoint
    /// and must not look for other members (see
    /// [`Options::refresh_members_every`](crate::Options::refresh_members_every)).
    ///
    /// # Errors
    ///
    /// `BOOTSTRAPPED` if the first token was already created, or a [common
    /// error](Client#common-errors).
    pub async fn bootstrap_token(
        &self,
        name: &str,
        hash: [u8; 32],
    ) -> Result<v1::CreateTokenResponse> {
        let request = v1::BootstrapTokenRequest { name: name.into(), hash: hash.into() };
        self.call(methods::TOKEN_BOOTSTRAP, request).await
    }

    /// Ends an access token.
    ///
    /// The response has `revoked: false` if there was no such token, for example because an earlier
    /// attempt of the same call ended it.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn revoke_token(&self, name: &str) -> Result<v1::RevokeTokenResponse> {
        self.call(methods::TOKEN_REVOKE, v1::RevokeTokenRequest { name: name.into() }).await
    }

    /// Confirms the tokens and certificates with these names after a recovery or a restore, or with
    /// `None` all of them. The client needs a new or confirmed credential of an admin, or
    /// identifies itself as for [`Client::bootstrap_token`].
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` if a name can belong to no credential, or a [common
    /// error](Client#common-errors).
    pub async fn confirm_credentials(
        &self,
        names: Option<Vec<String>>,
    ) -> Result<v1::ConfirmCredentialsResponse> {
        let (all, names) = (names.is_none(), names.unwrap_or_default());
        self.call(methods::CREDENTIALS_CONFIRM, v1::ConfirmCredentialsRequest { names, all }).await
    }

    /// Returns all access tokens in order of name, without their texts.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn tokens(&self) -> Result<Vec<v1::AccessToken>> {
        Ok(self.call(methods::TOKEN_LIST, v1::ListTokensRequest {}).await?.tokens)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn token_is_the_only_line_of_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        assert!(read_token(&file).unwrap_err().to_string().contains("token: cannot be read"));
        let error = read_token(Path::new("pwt_secret")).unwrap_err().to_string();
        assert_eq!(error, "pwt_…: this is an access token: write it to a file, and pass the path");
        let error = read_token(&dir.path().join(format!("pwt_{}", "5e".repeat(32)))).unwrap_err();
        assert!(error.file.ends_with("pwt_…"), "{error}");
        for text in ["pwt_a", "pwt_a\n", "\u{feff}pwt_a\r\n", "\r\npwt_a\r\n\r\n"] {
            fs::write(&file, text).unwrap();
            assert_eq!(read_token(&file).unwrap(), "pwt_a");
        }
        for text in ["", "\n", "secret\nsecret", "secret secret", "sécret"] {
            fs::write(&file, text).unwrap();
            let error = read_token(&file).unwrap_err().to_string();
            assert!(error.contains("token: must have one line"), "{error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn debug_output_does_not_contain_the_token() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        fs::write(&path, "pwt_secret").unwrap();
        let file = TokenFile::load(path).unwrap();
        assert_eq!(file.header().to_str().unwrap(), "Bearer pwt_secret");
        let shown = format!("{file:?} {:?}", file.header());
        assert!(!shown.contains("secret"), "{shown}");
    }
}
