//! The JSON of recent events of `Watch`, so that an event is converted once for all watchers.
//!
//! The key is the whole encoded event, from which the fencing tokens that a caller may not see are
//! already removed. So no caller gets a text that was made for other rights.

use prost::bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use tonic::Status;

/// Enough for about 2 000 events. A watcher that is further behind converts them again.
const CAPACITY_BYTES: u64 = 4 << 20;
const ESTIMATED_EVENTS: usize = 2000;

pub(crate) struct RecentEvents(Cache<Vec<u8>, EventText, BySize>);

/// A server-sent event without its id, which depends on the other events of a watcher.
#[derive(Debug, Clone)]
pub(crate) struct EventText {
    pub revision: u64,
    pub text: Bytes,
}

#[derive(Clone)]
struct BySize;

impl Weighter<Vec<u8>, EventText> for BySize {
    fn weight(&self, encoded: &Vec<u8>, event: &EventText) -> u64 {
        (size_of::<(Vec<u8>, EventText)>() + encoded.len() + event.text.len()) as u64
    }
}

impl Default for RecentEvents {
    fn default() -> Self {
        RecentEvents(Cache::with_weighter(ESTIMATED_EVENTS, CAPACITY_BYTES, BySize))
    }
}

impl RecentEvents {
    pub fn get(&self, encoded: &[u8]) -> Option<EventText> {
        self.0.get(encoded)
    }

    pub fn get_or_convert(
        &self,
        encoded: &[u8],
        convert: impl FnOnce(&[u8]) -> Result<EventText, Status>,
    ) -> Result<EventText, Status> {
        self.0.get_or_insert_with(encoded, || convert(encoded))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_equal_event_reuses_a_conversion() {
        let recent = RecentEvents::default();
        let convert = |encoded: &[u8], text: &'static str| {
            let event = EventText { revision: 1, text: text.into() };
            recent.get_or_convert(encoded, |_| Ok(event)).unwrap().text
        };
        assert_eq!(convert(b"token 7", "first"), "first");
        assert_eq!(convert(b"token 7", "second"), "first");
        assert_eq!(convert(b"token 0", "third"), "third");
    }
}
