//! What replicas tell each other, and what follows from it: operations become final, and states are compared.

pub(super) mod agreement;
pub(super) mod exchange;
mod finality;
mod hashed;
pub(super) mod news;
pub(super) mod trouble;
