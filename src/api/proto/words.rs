//! The form of the table's values that become part of a command (decision 21).
//!
//! `run -- sh -c 'serve {gpus}'` pastes a value into a script, and cannot know its quoting. So such
//! a value must mean the same in each quoting, and must not look like an option.

/// The form of a [plain word](is_plain_word). It completes the sentence "must be …".
pub const PLAIN_WORD: &str = "a word of A-Z a-z 0-9 - . _ : / that does not begin with -";

/// Whether no shell reads any part of a value as syntax. An empty value passes.
pub fn is_plain_word(value: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._:/".contains(c);
    value.chars().all(is_plain) && !value.starts_with('-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn real_values_are_plain_and_syntax_is_not() {
        for plain in ["", "GPU-8f6c", "MIG-GPU-8f6c/1/0", "::1", "10.0.0.1", "gpu_1.example."] {
            assert!(is_plain_word(plain), "{plain}");
        }
        for sign in " \t\n$`'\"\\;&|<>(){}[]*?~!#=,%@^".chars() {
            assert!(!is_plain_word(&format!("a{sign}b")), "{sign:?}");
        }
        assert!(!is_plain_word("-Fconfig"));
    }
}
