//! An ordered set of values for each key.

use imbl::OrdSet;

/// The default value of `V` must be its lowest one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MultiMap<K: Ord, V: Ord>(OrdSet<(K, V)>);

impl<K: Ord, V: Ord> Default for MultiMap<K, V> {
    fn default() -> Self {
        MultiMap(OrdSet::new())
    }
}

impl<K: Ord + Clone, V: Ord + Copy + Default> MultiMap<K, V> {
    /// Adds or removes a value.
    pub fn set(&mut self, key: K, value: V, is_present: bool) {
        if is_present {
            self.0.insert((key, value));
        } else {
            self.0.remove(&(key, value));
        }
    }

    pub fn first(&self, key: &K) -> Option<V> {
        self.first_from(key, V::default())
    }

    /// The lowest value of the key that is not below `from`.
    pub fn first_from(&self, key: &K, from: V) -> Option<V> {
        if self.0.is_empty() {
            return None;
        }
        let (found, value) = self.0.get_next(&(key.clone(), from))?;
        (found == key).then_some(*value)
    }

    /// The values of the key in ascending order.
    pub fn values(&self, key: K) -> impl Iterator<Item = V> {
        let entries = self.first(&key).map(|first| self.0.range((key.clone(), first)..));
        entries.into_iter().flatten().map_while(move |entry| (entry.0 == key).then_some(entry.1))
    }

    /// The entries of this key and of all later ones.
    pub fn entries_from(&self, key: K) -> impl Iterator<Item = &(K, V)> {
        self.0.range((key, V::default())..)
    }

    /// The values of all keys.
    pub fn all(&self) -> impl Iterator<Item = V> {
        self.0.iter().map(|(_, value)| *value)
    }
}
