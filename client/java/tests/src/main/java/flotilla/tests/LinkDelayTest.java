package flotilla.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;

import flotilla.client.internal.LinkDelay;
import org.junit.jupiter.api.Test;

class LinkDelayTest {
    private final LinkDelay delay = new LinkDelay();

    @Test
    void steadyTrafficOnAFastLinkHidesNoDeadStore() {
        for (long now = 0; now < 10_000; now += 10) {
            delay.onSend(now, 1_000);
            delay.onTransfer(now, 10);
            assertEquals(0, delay.ms(now));
        }
    }

    @Test
    void anAnswerCountsWhileItArrives() {
        for (long now = 0; now <= 6_000; now += 200) {
            delay.onTransfer(now, now);
            assertEquals(now, delay.ms(now));
        }
        assertEquals(0, delay.ms(7_000));
    }

    @Test
    void aRequestCountsForALimitedTimeAndHidesNoLaterOne() {
        delay.onSend(0, 4_000_000);
        delay.onSend(3_000, 200_000);
        assertEquals(2_500, delay.ms(3_000));
        assertEquals(1_000, delay.ms(4_000));
        assertEquals(0, delay.ms(5_000));
    }

    @Test
    void oneLateAnswerIsNoDistance() {
        delay.onRoundTrip(1_900);
        assertEquals(200, delay.ms(0));
        delay.onRoundTrip(300);
        delay.onRoundTrip(300);
        assertEquals(600, delay.ms(0));
        delay.onRoundTrip(1);
        assertEquals(2, delay.ms(0));
    }
}
