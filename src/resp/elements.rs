//! Finds elements of a stored hash or sorted set without decoding the others.

use std::collections::BTreeMap;
use std::marker::PhantomData;

use crate::error::Error;
use crate::parser::Args;

/// A field of a hash with its value, or an entry of a sorted set.
pub(crate) trait Element<'a>: Copy {
    /// Consumes one element. Returns `None` if it is malformed.
    fn parse(input: &mut &'a [u8]) -> Option<Self>;

    /// Returns the field or the member.
    fn name(&self) -> &'a [u8];
}

/// Iterates over encoded elements. It validates only those that it passes, and fails from the first malformed one on.
#[derive(Clone)]
pub(crate) struct Elements<'a, T> {
    input: &'a [u8],
    len: usize,
    element: PhantomData<T>,
}

impl<'a, T: Element<'a>> Elements<'a, T> {
    pub(crate) fn new(input: &'a [u8], len: usize) -> Self {
        Elements { input, len, element: PhantomData }
    }

    /// Decodes all elements, which must fill the input.
    pub(crate) fn decode(mut self) -> Result<Vec<T>, Error> {
        // A write usually adds one element.
        let mut elements = Vec::with_capacity(self.len + 1);
        for element in &mut self {
            elements.push(element?);
        }
        if self.input.is_empty() { Ok(elements) } else { Err(Error::WRONG_TYPE) }
    }

    /// Returns the element with this name, and its position.
    pub(crate) fn get(self, name: &[u8]) -> Result<Option<(usize, T)>, Error> {
        let wanted = fingerprint(name);
        for (position, element) in self.enumerate() {
            let element = element?;
            if fingerprint(element.name()) == wanted && element.name() == name {
                return Ok(Some((position, element)));
            }
        }
        Ok(None)
    }

    /// Returns the element for each of `names`, in one pass that ends when all are found.
    pub(crate) fn get_many(mut self, names: Args) -> Result<Vec<Option<T>>, Error> {
        let mut found: BTreeMap<&[u8], Option<T>> = names.clone().map(|name| (name, None)).collect();
        let mut may_be_wanted = [false; 256];
        for name in found.keys() {
            may_be_wanted[usize::from(fingerprint(name))] = true;
        }
        let mut missing = found.len();
        while missing > 0
            && let Some(element) = self.next().transpose()?
        {
            if may_be_wanted[usize::from(fingerprint(element.name()))]
                && let Some(slot @ None) = found.get_mut(element.name())
            {
                *slot = Some(element);
                missing -= 1;
            }
        }
        Ok(names.map(|name| found[name]).collect())
    }
}

impl<'a, T: Element<'a>> Iterator for Elements<'a, T> {
    type Item = Result<T, Error>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.len = self.len.checked_sub(1)?;
        let Some(element) = T::parse(&mut self.input) else {
            self.input = &[];
            return Some(Err(Error::WRONG_TYPE));
        };
        Some(Ok(element))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.len, Some(self.len))
    }
}

impl<'a, T: Element<'a>> ExactSizeIterator for Elements<'a, T> {}

/// Hashes the end and the middle of a name. This tells most names apart for less than a call of `memcmp`.
#[inline]
fn fingerprint(name: &[u8]) -> u8 {
    name.last().map_or(0, |last| last.wrapping_mul(17).wrapping_add(name[name.len() / 2]))
}
