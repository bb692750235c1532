//! Sizes of steps, pages and buffers that the simulation can make tiny, so that a few messages cross their boundaries.

use std::time::Duration;

#[cfg(debug_assertions)]
use crate::simulated::{self, Scale};

/// A size that is a constant in a release.
#[derive(Debug, Clone, Copy)]
#[cfg_attr(
    not(debug_assertions),
    expect(dead_code, reason = "only the simulation reads the rest")
)]
pub struct Size<T> {
    normal: T,
    group: &'static str,
    tiny: T,
}

impl<T: Quantity> Size<T> {
    /// The sizes of one `group` are tiny together.
    pub const fn new(normal: T, group: &'static str, tiny: T) -> Self {
        Self {
            normal,
            group,
            tiny,
        }
    }

    /// The size, which never changes within a process.
    #[inline]
    pub fn get(self) -> T {
        #[cfg(debug_assertions)]
        if let Some(simulation) = simulated::installed() {
            return match simulation.scale(self.group) {
                Scale::Normal => self.normal,
                Scale::DividedBy(divisor) => self.normal.divided_by(divisor, self.tiny),
                Scale::Tiny => self.tiny,
            };
        }
        self.normal
    }
}

/// The type of a [`Size`].
pub trait Quantity: Copy {
    /// Divides a count or a number of bytes, to no less than `least`. Other values stay as they are.
    #[must_use]
    fn divided_by(self, _divisor: u32, _least: Self) -> Self {
        self
    }
}

impl Quantity for u32 {
    fn divided_by(self, divisor: u32, least: Self) -> Self {
        least.max(self / divisor)
    }
}

impl Quantity for u64 {
    fn divided_by(self, divisor: u32, least: Self) -> Self {
        least.max(self / Self::from(divisor))
    }
}

impl Quantity for usize {
    fn divided_by(self, divisor: u32, least: Self) -> Self {
        least.max(self / divisor as Self)
    }
}

impl Quantity for Duration {}

impl<T: Copy> Quantity for Option<T> {}
