//! Runs of the simulator with fixed seeds.

mod clusters;
mod crash_images;
