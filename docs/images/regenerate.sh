#!/usr/bin/env bash
# Regenerates the images in this directory. Needs Chromium (or $CHROMIUM) and Python 3 with Pillow.
set -euo pipefail

images=$(cd "$(dirname "$0")" && pwd)
cd "$images/../.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Usage: screenshot PAGE IMAGE WIDTH,HEIGHT
screenshot() {
  local flags=(--headless --disable-background-networking --hide-scrollbars)
  # Chromium's sandbox does not run as root.
  if [ "$(id -u)" = 0 ]; then flags+=(--no-sandbox); fi
  "${CHROMIUM:-chromium}" "${flags[@]}" --user-data-dir="$work/profile" \
    --force-device-scale-factor=1.5 --window-size="$3" --screenshot="$images/$2" "file://$1"
}

cargo jepsen contrast --store "$work"
screenshot "$work/latest/contrast.html" contrast.png 1200,1410
# Keep only the chart of the partition. Adjust the box if the report's layout changes.
python3 - "$images/contrast.png" <<'EOF'
import sys
from PIL import Image
Image.open(sys.argv[1]).crop((18, 692, 1782, 1530)).save(sys.argv[1], optimize=True)
EOF

# The history contains a stale read, so the checker must exit with 1.
status=0
cargo jepsen check docs/images/stale-read.edn --model register --html "$work/timeline.html" ||
  status=$?
[ "$status" = 1 ]
screenshot "$work/timeline.html" timeline.png 1200,900

python3 "$images/chart.py"
