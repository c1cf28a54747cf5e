//! Former names of public items, kept so that released programs compile.

use std::path::PathBuf;

use crate::store::RunFolder;

impl RunFolder {
    #[doc(hidden)]
    #[deprecated = "renamed to `RunFolder::clock_offset`"]
    pub fn date(&self, node: u64) -> PathBuf {
        self.clock_offset(node)
    }
}
