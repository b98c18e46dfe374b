//! The JSON of recent messages of `Watch`, so that a message is converted once for all watchers.
//!
//! The key is the whole encoded message, from which the fencing tokens that a caller may not see
//! are already removed. So no caller gets a text that was made for other rights.

use prost::bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use tonic::Status;

/// Enough for about 2 000 events. A watcher that is further behind converts them again.
const CAPACITY_BYTES: u64 = 4 << 20;
const ESTIMATED_MESSAGES: usize = 2000;

pub(crate) struct RecentEvents(Cache<Vec<u8>, Bytes, BySize>);

#[derive(Clone)]
struct BySize;

impl Weighter<Vec<u8>, Bytes> for BySize {
    fn weight(&self, message: &Vec<u8>, text: &Bytes) -> u64 {
        (size_of::<(Vec<u8>, Bytes)>() + message.len() + text.len()) as u64
    }
}

impl Default for RecentEvents {
    fn default() -> Self {
        RecentEvents(Cache::with_weighter(ESTIMATED_MESSAGES, CAPACITY_BYTES, BySize))
    }
}

impl RecentEvents {
    pub fn get(&self, message: &[u8]) -> Option<Bytes> {
        self.0.get(message)
    }

    pub fn get_or_convert(
        &self,
        message: &[u8],
        convert: impl FnOnce(&[u8]) -> Result<Bytes, Status>,
    ) -> Result<Bytes, Status> {
        self.0.get_or_insert_with(message, || convert(message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_equal_message_reuses_a_conversion() {
        let recent = RecentEvents::default();
        let convert = |message: &[u8], text: &'static str| {
            recent.get_or_convert(message, |_| Ok(text.into())).unwrap()
        };
        assert_eq!(convert(b"token 7", "first"), "first");
        assert_eq!(convert(b"token 7", "second"), "first");
        assert_eq!(convert(b"token 0", "third"), "third");
    }
}
