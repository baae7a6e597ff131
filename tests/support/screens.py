"""What a page in Chromium looks like."""


def wait_for_frame(driver):
    """Wait until the page has been laid out and its observers have run."""
    driver.execute_async_script("requestAnimationFrame(() => requestAnimationFrame(arguments[0]))")


def set_screen(driver, width, height=844):
    """Give the page this viewport, which may be narrower than Chromium's smallest window."""
    metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
    driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
