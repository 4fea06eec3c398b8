//! Online linear regression: a Kalman filter whose parameters drift slowly, so that old values are forgotten.
//!
//! Its uncertainty is capped at that of the prior. So a time without new information (an idle GPU) neither lets the
//! gains grow nor makes the fit forget, and every gain stays bounded. Only `+ - * /` and `sqrt`: the same bits on every
//! machine.

/// What is known of one parameter beforehand.
#[derive(Clone, Copy, Debug)]
pub(super) struct Prior {
    /// Its most likely value.
    pub(super) value: f64,
    /// The standard deviation of that.
    pub(super) deviation: f64,
    /// The standard deviation of its change over a second.
    pub(super) drift: f64,
    /// The least value.
    pub(super) least: f64,
    /// The greatest value.
    pub(super) most: f64,
}

/// A fit of `y = θ · x` with `N` parameters.
#[derive(Clone, Debug)]
pub(super) struct Fit<const N: usize> {
    priors: [Prior; N],
    theta: [f64; N],
    covariance: [[f64; N]; N],
}

impl<const N: usize> Fit<N> {
    pub(super) fn new(priors: [Prior; N]) -> Self {
        let mut covariance = [[0.0; N]; N];
        for (i, prior) in priors.iter().enumerate() {
            covariance[i][i] = prior.deviation * prior.deviation;
        }
        Self { priors, theta: priors.map(|prior| prior.value), covariance }
    }

    /// Returns the parameters.
    pub(super) const fn theta(&self) -> &[f64; N] {
        &self.theta
    }

    /// Returns the value that the fit expects at `x`.
    pub(super) fn at(&self, x: &[f64; N]) -> f64 {
        dot(&self.theta, x)
    }

    /// Learns the value `y` at `x`, `step` seconds after the value before; `noise` is the variance of `y`.
    pub(super) fn learn(&mut self, x: &[f64; N], y: f64, noise: f64, step: f64) {
        self.drift(step);
        let projected: [f64; N] = std::array::from_fn(|i| dot(&self.covariance[i], x));
        let gain = projected.map(|value| value / (dot(&projected, x) + noise));
        let error = y - self.at(x);
        for ((theta, gain), prior) in self.theta.iter_mut().zip(gain).zip(&self.priors) {
            *theta = (*theta + gain * error).clamp(prior.least, prior.most);
        }

        for (row, gain) in self.covariance.iter_mut().zip(gain) {
            for (cell, value) in row.iter_mut().zip(projected) {
                *cell -= gain * value;
            }
        }
    }

    /// Lets the uncertainty grow for `step` seconds, up to that of the prior.
    fn drift(&mut self, step: f64) {
        for i in 0..N {
            let prior = self.priors[i];
            self.covariance[i][i] += prior.drift * prior.drift * step;
            let most = prior.deviation * prior.deviation;
            if self.covariance[i][i] > most {
                self.scale(i, (most / self.covariance[i][i]).sqrt());
            }
        }
    }

    /// Scales one parameter's uncertainty: row and column together, so that the matrix stays a covariance.
    fn scale(&mut self, index: usize, factor: f64) {
        for other in 0..N {
            self.covariance[index][other] *= factor;
            self.covariance[other][index] *= factor;
        }
    }
}

fn dot<const N: usize>(a: &[f64; N], b: &[f64; N]) -> f64 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

/// Returns the share that remains after `step` seconds of something that decays with time constant `constant`. This is
/// close to `exp(-step / constant)`, by the series of its denominator, so it is between 0 and 1 and falls with the
/// step.
pub(super) fn decay(step: f64, constant: f64) -> f64 {
    let x = step / constant;
    1.0 / (1.0 + x * (1.0 + x * (0.5 + x / 6.0)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LINE: [Prior; 2] = [
        Prior { value: 0.0, deviation: 50.0, drift: 0.01, least: -100.0, most: 100.0 },
        Prior { value: 1.0, deviation: 5.0, drift: 0.001, least: 0.0, most: 10.0 },
    ];

    #[test]
    fn a_line_is_found_through_rounded_values() {
        let mut fit = Fit::new(LINE);
        for n in 0..400 {
            let x = f64::from(n % 20);
            fit.learn(&[1.0, x], (30.0 + 2.3 * x).round(), 1.0, 1.0);
        }

        let [base, slope] = *fit.theta();
        assert!((base - 30.0).abs() < 0.6 && (slope - 2.3).abs() < 0.06, "{base} + {slope} x");
    }

    proptest! {
        #[test]
        fn parameters_stay_finite_and_within_their_bounds(
            values in prop::collection::vec((-1e4f64..1e4, -1e6f64..1e6, 0f64..1e5), 1..200),
        ) {
            let mut fit = Fit::new(LINE);
            for (x, y, step) in values {
                fit.learn(&[1.0, x], y, 1.0, step);
                for (theta, prior) in fit.theta().iter().zip(LINE) {
                    prop_assert!((prior.least..=prior.most).contains(theta));
                }
            }
        }

        #[test]
        fn decay_falls_with_time(step in 0f64..1e6, more in 0f64..1e6, constant in 0.1f64..1e3) {
            let sooner = decay(step, constant);
            let later = decay(step + more, constant);
            prop_assert!(later <= sooner && sooner <= 1.0 && later >= 0.0);
        }
    }
}
