"""An operator at the dashboard, in Chromium."""

import pytest

PHONE_WIDTH = 390


def expect(locator):
    from playwright.sync_api import expect

    return expect(locator)


class Operator:
    """Uses one tab. `answer` decides about each confirmation, and `questions` has their texts."""

    def __init__(self, page):
        self.page = page
        self.dialog = page.locator("dialog[open]")
        self.questions = []
        self.answer = lambda: True
        page.on("dialog", self._confirm)

    def _confirm(self, question):
        self.questions.append(question.message)
        if self.answer():
            question.accept()
        else:
            question.dismiss()

    def open(self, site, name):
        self.page.goto(f"{site.broker.http_address}/#{name}")
        http = site.broker.config.http
        if token := http.token or http.read_token:
            self.page.get_by_label("Token").fill(token)
            self.page.keyboard.press("Enter")

    def button(self, name):
        return self.page.get_by_role("button", name=name, exact=True)

    def topic(self, path):
        return self.page.locator("#tree").get_by_title(path, exact=True)

    def shows(self, selector, text):
        expect(self.page.locator(selector)).to_contain_text(text)

    def use_phone(self):
        self.page.set_viewport_size({"width": PHONE_WIDTH, "height": 800})

    def follow(self, selector, name):
        """Open a name with the keyboard."""
        self.page.locator(selector).get_by_role("button", name=name, exact=True).first.press("Enter")

    def has_dialog(self, title):
        expect(self.dialog.locator("h2")).to_have_text(title)

    def close_dialog(self):
        self.page.keyboard.press("Escape")
        expect(self.dialog).to_have_count(0)

    def look(self, folder, name):
        """Leave a screenshot at both widths, and check that nothing has to be scrolled sideways."""
        size = self.page.viewport_size
        for width in (1280, PHONE_WIDTH):
            self.page.set_viewport_size({"width": width, "height": 800})
            self.page.wait_for_timeout(1200 if name.endswith("overview") else 0)  # for the charts
            self.page.screenshot(path=folder / f"{name}-{width}.png", full_page=not self.dialog.count())
            too_wide = """[...document.querySelectorAll("html, dialog, .scroll")]
                .filter(each => each.scrollWidth > each.clientWidth + 1)
                .map(each => each.parentElement?.id)"""
            assert self.page.evaluate(too_wide) == []
        self.page.set_viewport_size(size)

    def watch(self, site):
        """Open the Topics page, and wait until the broker samples for it."""
        with self.page.expect_response("**/api/v1/topics?*"):
            self.open(site, "topics")


@pytest.fixture
def operator(browser):
    with browser.new_page() as page:
        errors = []
        page.on("pageerror", lambda error: errors.append(error))
        yield Operator(page)
    assert not errors
