//! Tests of a simulated GPU through its public interface.

#![cfg(test)]

mod faults;
mod firmware;
mod heat;
mod loads;
mod reading;
mod reference;
