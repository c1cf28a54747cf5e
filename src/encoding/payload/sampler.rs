//! Keeps a copy of a MessagePack state while the state is decoded from a stream.
//!
//! A snapshot with tables may be larger than memory. Once the copy has used up its budget, it
//! therefore keeps only the start of each long list or map. It is still one valid value.

use std::io;

use super::token::{Token, next_token};

/// The number of items that a list or map always keeps. No struct or tuple has that many, so only
/// collections are shortened.
const ITEMS_MIN: usize = 512;

/// A reader that copies the value that is read through it.
pub(crate) struct Sampler<'a> {
    input: &'a mut dyn io::Read,
    budget_bytes: usize,
    sample: Vec<u8>,
    /// The bytes read so far of an incomplete token.
    partial_token: Vec<u8>,
    /// The open lists and maps that are being copied, outermost first.
    containers: Vec<Container>,
    /// The number of values to discard before copying resumes.
    values_to_skip: usize,
}

struct Container {
    /// Where the header ends in the sample, and the width of its length field.
    header_end: usize,
    length_bytes: usize,
    /// 2 for a map, whose keys and values count separately, and 1 for a list.
    items_per_entry: usize,
    items: usize,
    items_copied: usize,
}

impl<'a> Sampler<'a> {
    pub(crate) fn new(input: &'a mut dyn io::Read, budget_bytes: usize) -> Self {
        Self {
            input,
            budget_bytes,
            sample: Vec::new(),
            partial_token: Vec::new(),
            containers: Vec::new(),
            values_to_skip: 0,
        }
    }

    pub(crate) fn into_sample(self) -> Vec<u8> {
        self.sample
    }

    fn on_token(&mut self, token: Token<'_>, bytes: &[u8]) {
        if self.values_to_skip == 0 {
            self.start_item();
        }
        if self.values_to_skip > 0 {
            self.values_to_skip = (self.values_to_skip - 1).saturating_add(token.item_count());
            return;
        }

        self.sample.extend_from_slice(bytes);
        if token.item_count() > 0 {
            self.containers.push(Container {
                header_end: self.sample.len(),
                length_bytes: bytes.len() - 1,
                items_per_entry: if matches!(token, Token::Map(_)) { 2 } else { 1 },
                items: token.item_count(),
                items_copied: 0,
            });
        }
    }

    /// Counts the next item towards its container, or ends that container early.
    fn start_item(&mut self) {
        while self.containers.pop_if(|open| open.items_copied == open.items).is_some() {}
        let Some(open) = self.containers.last_mut() else { return };

        let may_end = open.items_copied >= ITEMS_MIN
            && open.items_copied.is_multiple_of(open.items_per_entry);
        if !may_end || self.sample.len() < self.budget_bytes {
            open.items_copied += 1;
            return;
        }

        let length = (open.items_copied / open.items_per_entry).to_be_bytes();
        self.sample[open.header_end - open.length_bytes..open.header_end]
            .copy_from_slice(&length[length.len() - open.length_bytes..]);
        self.values_to_skip = open.items - open.items_copied;
        self.containers.pop();
    }
}

impl io::Read for Sampler<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        let mut pending = std::mem::take(&mut self.partial_token);
        pending.extend_from_slice(&buffer[..count]);

        let mut start = 0;
        while let Some((token, rest)) = next_token(&pending[start..]) {
            let end = pending.len() - rest.len();
            self.on_token(token, &pending[start..end]);
            start = end;
        }

        pending.drain(..start);
        self.partial_token = pending;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::encoding::payload::msgpack;

    type State = (BTreeMap<usize, Vec<String>>, Vec<usize>, String);

    fn state(entries: usize, elements: usize) -> State {
        let map = (0..entries).map(|key| (key, vec![key.to_string(); key % 3])).collect();
        (map, (0..elements).collect(), "last".into())
    }

    #[test]
    fn shortens_collections_only_beyond_the_budget() {
        let whole = state(1_000, 70_000);
        let mut bytes = Vec::new();
        msgpack::write(&whole, &mut bytes).unwrap();

        for (budget, expected) in [(usize::MAX, &whole), (0, &state(ITEMS_MIN / 2, ITEMS_MIN))] {
            let mut input = &bytes[..];
            let mut sampler = Sampler::new(&mut input, budget);
            assert_eq!(msgpack::read::<State>(&mut sampler).unwrap(), whole);
            assert_eq!(msgpack::read::<State>(&mut &sampler.into_sample()[..]).unwrap(), *expected);
        }
    }
}
