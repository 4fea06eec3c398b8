//! Tests of scheduling through the public interface, with a toy model and with real layers of small synthetic weights.
//!
//! The toy model's logits depend on all tokens of the sequence, which it reads from the pages of the batch. So a page
//! with two owners or a wrong position changes the output. The oracle computes the same streams without scheduler,
//! batch or pages.

#![cfg(test)]

mod endings;
mod exactness;
mod fairness;
mod layer_worker;
mod memory;
mod oracle;
mod random_load;
mod real_layers;
mod speculation;
mod synthetic;
mod test_scheduler;
mod thread;
mod throttling;
mod toy_model;
