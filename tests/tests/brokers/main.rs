//! Several brokers that are no cluster: messages go from one to the other.

mod migrating;
mod migration_safety;
mod shovel_ends;
