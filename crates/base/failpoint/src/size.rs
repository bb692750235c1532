//! Sizes of steps, pages and buffers that the simulation can make tiny, so that a few messages cross their boundaries.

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

impl<T: Copy> Size<T> {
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
        if crate::simulated::installed().is_some_and(|it| it.is_tiny(self.group)) {
            return self.tiny;
        }
        self.normal
    }
}
