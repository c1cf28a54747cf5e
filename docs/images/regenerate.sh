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

# Usage: crop IMAGE LEFT TOP RIGHT BOTTOM. Adjust the box if the report's layout changes.
crop() {
  python3 - "$images/$1" "${@:2}" <<'EOF'
import sys
from PIL import Image
Image.open(sys.argv[1]).crop(tuple(map(int, sys.argv[2:]))).save(sys.argv[1], optimize=True)
EOF
}

cargo jepsen contrast --store "$work"
screenshot "$work/latest/contrast.html" contrast.png 1200,1410
crop contrast.png 18 692 1782 1530 # the chart of the partition

# The history contains a stale read, so the checker must exit with 1.
status=0
cargo jepsen check docs/images/stale-read.edn --model register --html "$work/timeline.html" ||
  status=$?
[ "$status" = 1 ]
screenshot "$work/timeline.html" timeline.png 1200,900
crop timeline.png 48 906 1200 1210 # the timeline

python3 "$images/chart.py"
