"""Replace the snapshot of the manual at a release. Run it from the root of the checkout."""

from surface import comparison

if __name__ == "__main__":
    comparison.write()
