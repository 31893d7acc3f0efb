"""Writes the generated reference pages."""

from docs.generator.pages import FOLDER, GENERATORS, render_page

for name in GENERATORS:
    (FOLDER / name).write_text(render_page(name))
