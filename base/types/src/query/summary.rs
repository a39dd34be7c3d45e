//! Aggregates over terms: count, sum, minimum and maximum.

use super::Term;

/// The aggregates of one expression over some rows. Summaries of disjoint rows can be merged.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Summary {
    /// The number of rows that had a term.
    pub count: u64,
    /// The number of rows whose term was a number.
    pub numbers: u64,
    /// The lowest term.
    pub min: Option<Term>,
    /// The highest term.
    pub max: Option<Term>,
    whole: i128,
    /// The sum of the numbers that are not 64-bit integers, and its rounding compensation (Neumaier, 1974).
    real: Option<(f64, f64)>,
}

impl Summary {
    /// Rebuilds a summary from its reported fields.
    pub fn told(
        (count, numbers): (u64, u64),
        sum: Option<Term>,
        (min, max): (Option<Term>, Option<Term>),
    ) -> Summary {
        let (whole, real) = match sum {
            Some(Term::Integer(whole)) => (whole, None),
            Some(Term::Real(real)) => (0, Some((real, 0.0))),
            Some(Term::Text(_)) | None => (0, (numbers > 0).then_some((f64::NAN, 0.0))),
        };
        Summary { count, numbers, min, max, whole, real }
    }

    /// The sum of the numbers. It is an exact integer if all are integers that fit in 64 bits. `None` if
    /// there are no numbers, or if both infinities occur.
    pub fn sum(&self) -> Option<Term> {
        let Some((sum, compensation)) = self.real else {
            return (self.numbers > 0).then_some(Term::Integer(self.whole));
        };
        let sum =
            sum + self.whole as f64 + if compensation.is_finite() { compensation } else { 0.0 };
        (!sum.is_nan()).then_some(Term::Real(sum))
    }

    /// Counts one more term.
    pub fn add(&mut self, term: &Term) {
        self.count += 1;
        self.numbers += u64::from(!matches!(term, Term::Text(_)));
        match *term {
            Term::Integer(whole) if i64::try_from(whole).is_ok() => self.whole += whole,
            Term::Integer(whole) => self.add_real(whole as f64),
            Term::Real(real) => self.add_real(real),
            Term::Text(_) => {}
        }
        self.update_bounds(term);
    }

    /// Merges the summary of other rows.
    pub fn join(&mut self, other: &Summary) {
        self.count += other.count;
        self.numbers += other.numbers;
        self.whole = self.whole.saturating_add(other.whole);
        if let Some((sum, compensation)) = other.real {
            self.add_real(sum);
            self.add_real(if compensation.is_finite() { compensation } else { 0.0 });
        }
        for term in other.min.iter().chain(&other.max) {
            self.update_bounds(term);
        }
    }

    /// Approximate memory use, in bytes.
    pub fn size(&self) -> usize {
        let terms = self.min.iter().chain(&self.max);
        size_of::<Summary>() + terms.map(Term::size).sum::<usize>()
    }

    fn add_real(&mut self, real: f64) {
        let (sum, compensation) = self.real.get_or_insert((0.0, 0.0));
        let next = *sum + real;
        *compensation +=
            if sum.abs() >= real.abs() { (*sum - next) + real } else { (real - next) + *sum };
        *sum = next;
    }

    fn update_bounds(&mut self, term: &Term) {
        if self.min.as_ref().is_none_or(|min| term.compare(min).is_lt()) {
            self.min = Some(term.clone());
        }
        if self.max.as_ref().is_none_or(|max| term.compare(max).is_gt()) {
            self.max = Some(term.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summarize(terms: &[Term]) -> Summary {
        let mut summary = Summary::default();
        terms.iter().for_each(|term| summary.add(term));
        summary
    }

    #[test]
    fn merged_sums_are_exact() {
        let large = Term::Integer(i64::MAX.into());
        let mut whole = summarize(&[large.clone(), Term::text("x")]);
        whole.join(&summarize(&[large, Term::Integer(-1)]));
        assert_eq!(whole.sum(), Some(Term::Integer((1 << 64) - 3)));
        assert_eq!((whole.count, whole.numbers), (4, 3));
        assert_eq!(whole.min, Some(Term::Integer(-1)));
        assert_eq!(whole.max, Some(Term::text("x")));
        let mut real = summarize(&[Term::Real(1e100), Term::Real(0.5)]);
        real.join(&summarize(&[Term::Real(-1e100), Term::Integer(1)]));
        assert_eq!(real.sum(), Some(Term::Real(1.5)));
        assert_eq!(summarize(&[Term::text("1")]).sum(), None);
    }
}
