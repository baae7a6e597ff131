#!/usr/bin/env python3
"""Take the manual's pictures of the chain, the report and `rlhf browse`.

    python scripts/pictures.py PROJECT

It runs the pipeline guide and the sweep guide in PROJECT, in about ten minutes on a CPU, and reuses the runs that are
there. It needs the `test` extra, and Chromium with its driver on PATH.
"""

from __future__ import annotations

import argparse
import io
import subprocess
import sys
from pathlib import Path

from PIL import Image
from selenium.webdriver.common.by import By
from selenium.webdriver.support.ui import WebDriverWait

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

from tests.support.chromium import chromium  # noqa: E402

IMAGES = ROOT / "docs/images"
SWEEP = "ppo -m conf=conf/chain.yaml optim.lr=1e-4,1e-3,1e-2 train.seed=0,1 ppo.num_iterations=12 run_dir=runs/lr"
CHAIN = " ".join(f"runs/chain/{name}" for name in ("sft", "rm", "rm_merged", "ppo", "raft"))
WIDTH = 1280
COLORS = 128  # a palette makes the files a third as large


def train(project: Path) -> None:
    if not (project / "run.sh").exists():
        subprocess.run(["rlhf", "init", project], check=True)
    subprocess.run(["./run.sh"], cwd=project, check=True)
    subprocess.run(["rlhf", *SWEEP.split()], cwd=project, check=False)  # its highest rate is meant to fail
    for command in (f"report {CHAIN} out=chain.html", "report runs/lr out=sweep.html"):
        subprocess.run(["rlhf", *command.split()], cwd=project, check=True)


def save(png: bytes, name: str, height: int | None = None) -> None:
    image = Image.open(io.BytesIO(png)).convert("RGB")
    image = image.crop((0, 0, image.width, height or image.height))
    image.quantize(COLORS, Image.Quantize.MAXCOVERAGE, kmeans=1).save(IMAGES / name, optimize=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("project", type=Path, help="a new directory, or that of an earlier call")
    project = parser.parse_args().project.resolve()
    train(project)
    with chromium() as browser:
        browser.set_window_size(WIDTH, 2000)
        browser.execute_cdp_cmd("Emulation.setScrollbarsHidden", {"hidden": True})
        browser.get((project / "chain.html").as_uri())
        save(browser.find_element(By.CLASS_NAME, "chain").screenshot_as_png, "chain.png")
        browser.get((project / "sweep.html").as_uri())
        end = browser.find_element(By.ID, "results").location["y"]
        save(browser.get_screenshot_as_png(), "report.png", end - 20)
        command = ["rlhf", "browse", "runs/chain/raft", "port=0"]
        with subprocess.Popen(command, cwd=project, stdout=subprocess.PIPE, text=True) as server:
            try:
                browser.get(next(line for line in server.stdout or () if line.startswith("http")).strip())
                browser.find_element(By.NAME, "prompt_text").send_keys("sound\n")
                WebDriverWait(browser, 30).until(lambda page: "sound" in page.current_url)
                WebDriverWait(browser, 30).until(lambda page: page.find_elements(By.TAG_NAME, "article"))
                save(browser.get_screenshot_as_png(), "browse.png", 760)
            finally:
                server.terminate()


if __name__ == "__main__":
    main()
