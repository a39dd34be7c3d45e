//! A union of key spans, used for the spans that a running change has already deleted.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Span;

/// Disjoint, non-adjacent spans, as a map from start to end. `None` is an unbounded end.
#[derive(Debug, Default)]
pub(super) struct SpanSet(BTreeMap<Bytes, Option<Bytes>>);

impl SpanSet {
    /// The members that overlap or touch `span`, in key order.
    fn touching(&self, span: &Span) -> Vec<Span> {
        let before = self.0.range::<Bytes, _>(..&span.start).next_back();
        let reaches = |end: &Option<Bytes>| end.as_ref().is_none_or(|end| *end >= span.start);
        let within = self.0.range::<Bytes, _>(&span.start..);
        let within =
            within.take_while(|(start, _)| span.end.as_ref().is_none_or(|it| *start <= it));
        let members = before.filter(|(_, end)| reaches(end)).into_iter();
        let members = members
            .chain(within)
            .map(|(start, end)| Span { start: start.clone(), end: end.clone() });
        members.collect()
    }

    /// Adds a span that is not empty.
    pub(super) fn insert(&mut self, mut span: Span) {
        for member in self.touching(&span) {
            self.0.remove(&member.start);
            span.start = span.start.min(member.start);
            span.end = span.end.zip(member.end).map(|(own, other)| own.max(other));
        }
        self.0.insert(span.start, span.end);
    }

    /// The parts of `span` that are not in the set, in key order.
    pub(super) fn gaps(&self, span: &Span) -> Vec<Span> {
        let mut gaps = Vec::new();
        let mut next = Some(span.start.clone());
        for member in self.touching(span) {
            let end = Some(member.start);
            gaps.extend(next.map(|start| Span { start, end }));
            next = member.end;
        }
        let end = span.end.clone();
        gaps.extend(next.map(|start| Span { start, end }));
        gaps.retain(|gap| !gap.is_empty());
        gaps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All spans over the keys 1 to 4 that are not empty.
    fn spans() -> impl Iterator<Item = Span> {
        let key = |byte: u8| Bytes::from(vec![byte]);
        let all = (1..=4).flat_map(move |start| (0..=5).map(move |end| (key(start), key(end))));
        let all = all.map(|(start, end)| Span::from_request(&start, &end));
        all.filter(|span| !span.is_empty())
    }

    #[test]
    fn gaps_are_exactly_the_keys_that_were_not_inserted() {
        for (first, second) in spans().flat_map(|one| spans().map(move |two| (one.clone(), two))) {
            let mut set = SpanSet::default();
            set.insert(first.clone());
            set.insert(second.clone());
            for asked in spans() {
                let gaps = set.gaps(&asked);
                for key in (0..=6).map(|byte| [byte]) {
                    let is_in_set = first.contains(&key) || second.contains(&key);
                    let found = gaps.iter().filter(|gap| gap.contains(&key)).count();
                    assert_eq!(found, usize::from(asked.contains(&key) && !is_in_set));
                }
            }
        }
    }
}
