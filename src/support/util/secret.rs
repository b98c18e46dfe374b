//! Recognises access tokens in a text, so that no message shows one.
//!
//! A user can pass a token where a path or a name belongs, or its file in place of another one. An
//! error would then quote it, and errors end up in logs and bug reports.

use std::borrow::Cow;
use std::ops::Range;

/// The first characters of an access token, so that people and tools can recognise one.
pub const TOKEN_PREFIX: &str = "pwt_";
/// A token has 64 hexadecimal digits. A part of them counts too, and a name such as `pwt_eval` does
/// not.
const DIGITS_MIN: usize = 16;

pub fn has_token(text: &str) -> bool {
    find_secret(text).is_some()
}

/// Replaces each token with `pwt_…`.
pub fn redact(text: &str) -> Cow<'_, str> {
    if !has_token(text) {
        return text.into();
    }

    let (mut redacted, mut rest) = (String::new(), text);
    while let Some(secret) = find_secret(rest) {
        redacted.extend([&rest[..secret.start], "…"]);
        rest = &rest[secret.end..];
    }
    (redacted + rest).into()
}

/// Returns the position of the first token, without its prefix.
fn find_secret(text: &str) -> Option<Range<usize>> {
    let mut end = 0;
    loop {
        let start = end + text[end..].find(TOKEN_PREFIX)? + TOKEN_PREFIX.len();
        let is_inner = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
        end = start + text[start..].bytes().take_while(is_inner).count();

        let mut digits = text[start..end].split(|c: char| !c.is_ascii_hexdigit());
        if digits.any(|digits| digits.len() >= DIGITS_MIN) {
            return Some(start..end);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_redacted_and_names_are_not() {
        let hex = "0123456789abcdef".repeat(4);
        for (text, shown) in [
            (format!("/etc/pwt_{hex}: no such file"), "/etc/pwt_…: no such file"),
            (format!("\"pwt_join_{hex}_{hex}\" é pwt_{}", &hex[..20]), "\"pwt_…\" é pwt_…"),
            (format!("pwt_eval pwt_pwt_{hex}"), "pwt_eval pwt_…"),
            ("pwt_evaluation_of_the_model pwt_".into(), "pwt_evaluation_of_the_model pwt_"),
        ] {
            assert_eq!(redact(&text), shown);
        }
    }
}
