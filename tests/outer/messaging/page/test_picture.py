"""Makes the README's picture of the example messenger. It looks as intended with Debian's fonts-inter, fonts-nanum and fonts-noto-color-emoji."""

import contextlib

import pytest

from kit import pictures
from kit.messenger_page import Device, becomes

pytestmark = [pytest.mark.long, pytest.mark.browser]

GROUP = "Weekend hike"
QUESTION = "Saturday looks dry. Shall we take the ridge trail?"
TRAIN = "Yes! The first train leaves at 7:40"
KOREAN = "좋아요! 김밥은 제가 준비할게요 🍙"


def test_the_picture_of_a_desktop_and_a_phone(messenger, tmp_path):
    with contextlib.ExitStack() as stack:
        mia, tom, jimin = devices = [stack.enter_context(contextlib.closing(Device(messenger.url, scale=1.5))) for _ in range(3)]
        mia.resize(1000, 560)
        tom.resize(340, 560)
        tom.dark()
        for device, name in zip(devices, ("mia", "tom", "jimin"), strict=True):
            device.log_in(name, "Sign up")
            device.evaluate("document.body.style.fontFamily = 'Inter, NanumGothic, sans-serif'")
        for device, name, text in ((tom, "tom", "Do you still have my tent?"), (jimin, "jimin", "역 앞에서 기다릴게요")):
            device.begin("@mia")
            device.write(text)
            mia.has_row(name, text, "1")
        mia.begin(GROUP)
        mia.press("Details")
        for name in ("tom", "jimin"):
            mia.fill("Name of somebody to add", name)
            mia.key("Enter")
            mia.see(name)
            becomes("the field is cleared", lambda: mia.value("Name of somebody to add"), "")
        mia.press("Pin")
        mia.key("Escape")
        tom.enter(GROUP)
        jimin.enter(GROUP)
        for device, text in ((mia, QUESTION), (tom, TRAIN), (jimin, KOREAN)):
            device.write(text)
            for reader in devices:
                reader.ends_with(text)
        jimin.act(QUESTION, "👍")
        mia.act(KOREAN, "❤️")
        mia.act(TRAIN, "Reply")
        mia.write("See you on platform 2, then")
        becomes("the receipts", lambda: mia.contents(".receipt"), ["✓✓", "✓✓"])
        jimin.fill("Message", "네")
        parts = [str(tmp_path / name) for name in ("desktop.png", "phone.png")]
        for device, part in zip((mia, tom), parts, strict=True):
            becomes("the reactions", lambda device=device: device.contents(".reactions button"), ["👍 1", "❤️ 1"])
            device.see("jimin is typing")
            device.picture(part)
        mia.collage(parts, pictures.destination("messenger.png", tmp_path))
