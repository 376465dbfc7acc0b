//! Finds what has changed in a sorted list of locks, and copies only that. An owner can have
//! thousands of locks on a file, and a request changes at most a few.

/// The changes from one list to another, each in the order of its list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference<T> {
    /// The items that only the old list has.
    pub ended: Vec<T>,
    /// The items that only the new list has.
    pub new: Vec<T>,
}

impl<T: Copy + Ord> Difference<T> {
    /// Compares two lists that ascend strictly.
    pub fn between(mut old: &[T], new: impl IntoIterator<Item = T>) -> Difference<T> {
        let mut difference = Difference {
            ended: Vec::new(),
            new: Vec::new(),
        };
        for item in new {
            loop {
                match old {
                    [first, rest @ ..] if *first == item => old = rest,
                    [first, rest @ ..] if *first < item => {
                        difference.ended.push(*first);
                        old = rest;
                        continue;
                    }
                    _ => difference.new.push(item),
                }
                break;
            }
        }
        difference.ended.extend(old);
        difference
    }

    /// Turns the old list into the new one.
    pub fn apply(&self, list: &mut Vec<T>) {
        if let ([], [item]) = (&self.ended[..], &self.new[..]) {
            list.insert(list.partition_point(|other| other < item), *item);
            return;
        }

        let mut ended = self.ended.iter().peekable();
        list.retain(|item| ended.next_if_eq(&item).is_none());
        if !self.new.is_empty() {
            list.extend(&self.new);
            // This sort merges the two ascending parts in one pass.
            list.sort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_has_exactly_the_changes() {
        let list = |bits: u32| Vec::from_iter((0..6).filter(|item| bits >> item & 1 == 1));
        for old in 0..64 {
            for new in 0..64 {
                let difference = Difference::between(&list(old), list(new));
                assert_eq!(difference.ended, list(old & !new));
                assert_eq!(difference.new, list(new & !old));

                let mut changed = list(old);
                difference.apply(&mut changed);
                assert_eq!(changed, list(new));
            }
        }
    }
}
