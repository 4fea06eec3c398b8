//! Quantiles of a list of values.

/// Returns the value that is nearest to this share of the sorted values, such as 0.99. Of two equally near ones, it is the higher.
pub fn quantile<T: Copy>(sorted: &[T], share: f64) -> Option<T> {
    let last = sorted.len().checked_sub(1)?;
    let index = (last as f64 * share).round() as usize;

    sorted.get(index).copied()
}

/// Returns the middle one of unsorted values, or the higher of the two middle ones.
pub fn median<T: Copy + Ord>(mut values: Vec<T>) -> Option<T> {
    values.sort_unstable();
    quantile(&values, 0.5)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_of_the_numbers_to_a_hundred_is_its_percentage() {
        let sorted: Vec<u32> = (1..=100).collect();
        let found = [0.0, 0.9, 0.95, 0.99, 1.0].map(|share| quantile(&sorted, share).unwrap());

        assert_eq!(found, [1, 90, 95, 99, 100]);
    }

    #[test]
    fn the_median_of_an_even_number_of_values_is_the_higher_middle_one() {
        assert_eq!(median(vec![4, 1, 3, 2]), Some(3));
    }

    #[test]
    fn no_values_have_no_median() {
        assert_eq!(median::<u32>(Vec::new()), None);
    }
}
