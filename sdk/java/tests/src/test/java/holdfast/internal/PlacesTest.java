package holdfast.internal;

import static org.assertj.core.api.Assertions.assertThat;

import holdfast.internal.Places.Place;
import holdfast.internal.Places.Verdict;
import java.time.Duration;
import java.util.List;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** Who gets a place, and when a wait ends. Times are in milliseconds, and a send has a limit of 3,000. */
class PlacesTest {
    private static final Call RESERVE = Call.onKey("reserve", "shop", "k");
    private static final Call COMPLETE = Call.onKey("complete", "shop", "k");

    private final Places places = new Places();

    @Test
    void theThirdCallOpensASessionAndARefusalIsRememberedForAMinute() {
        enter(RESERVE, 2, 0);
        assertThat(places.beginOpening(at(0))).isFalse();
        List<Place> more = enter(RESERVE, 600, 0);
        assertThat(places.beginOpening(at(0))).isTrue();
        assertThat(places.beginOpening(at(0))).isFalse();
        places.failOpening(false, at(0));
        assertThat(placed(more)).isEmpty();
        assertThat(places.beginOpening(at(0))).isTrue();
        places.failOpening(true, at(0));
        assertThat(placed(more)).isEqualTo(more.subList(0, 510));
        assertThat(places.beginOpening(at(59_999))).isFalse();
        assertThat(places.beginOpening(at(60_000))).isTrue();
    }

    @Test
    void callsOfGrantsGoFirstAndNewOnesInTheirOrder() {
        List<Place> first = enter(RESERVE, 2, 0);
        List<Place> reserves = enter(RESERVE, 2, 0);
        List<Place> completes = enter(COMPLETE, 1, 0);
        places.leave(first.get(0), at(1));
        assertThat(placed(completes)).hasSize(1);
        places.leave(first.get(1), at(1));
        assertThat(placed(reserves)).containsExactly(reserves.get(0));
    }

    @ParameterizedTest
    @CsvSource({
        // A new request, max_new_calls of 8, the period and end of the answers, whether they are refusals, the result.
        "false, 8, 100,     0, false, OUTAGE,    3000",
        "true,  1, 100,     0, false, OUTAGE,    3000",
        "false, 8, 100,  4000, false, OUTAGE,    7000",
        "false, 1, 100, 15000, true,  TOO_LATE, 13500",
        "true,  7, 100, 15000, false, REFUSED,   3000",
        "true,  6, 100, 15000, false, REFUSED,    500",
        "true,  8, 100, 15000, true,  REFUSED,    500",
        "true,  6, 900, 15000, false, REFUSED,    900",
    })
    void aWaitEnds(boolean isNewRequest, int maxNew, int period, int until, boolean refuses, Verdict verdict, int end) {
        places.open(null, 8, maxNew, at(0));
        enter(COMPLETE, 8, 0);
        Place place =
                enter(isNewRequest ? RESERVE.ofNewRequest() : RESERVE, 1, 0).get(0);
        Deadline next = at(0);
        int now = -1;
        while (!place.verdict.isDone() && ++now <= 15_000) {
            if (now > 0 && now % period == 0 && now <= until) {
                places.recordAnswer(at(0), refuses, at(now));
            }
            next = at(now).isBefore(next) ? next : places.check(place, at(now));
        }
        assertThat(place.verdict).isCompletedWithValue(verdict);
        assertThat(now).isEqualTo(end);
    }

    @Test
    void aFreePlaceIsNotGivenToACallWithTooLittleTime() {
        List<Place> first = enter(RESERVE, 2, 0);
        var late = new Place(RESERVE, at(0), Duration.ofSeconds(3), at(3000));
        places.enter(late, at(0));
        List<Place> next = enter(RESERVE, 1, 0);
        places.recordAnswer(at(0), false, at(1500));
        places.leave(first.get(0), at(1500));
        assertThat(late.verdict).isCompletedWithValue(Verdict.TOO_LATE);
        assertThat(placed(next)).hasSize(1);
    }

    @Test
    void theOpeningOfASessionDoesNotMakeAReserveTooLate() {
        enter(RESERVE, 2, 0);
        var waiting = new Place(RESERVE, at(0), Duration.ofSeconds(1), at(1000));
        places.enter(waiting, at(0));
        places.beginOpening(at(0));
        places.recordAnswer(at(0), false, at(590));
        places.check(waiting, at(595));
        places.open(null, 8, 8, at(600));
        assertThat(waiting.verdict).isCompletedWithValue(Verdict.PLACED);
    }

    @Test
    void aCompletionGetsAPlaceUntilItsDeadline() {
        List<Place> first = enter(RESERVE, 2, 0);
        List<Place> completes = enter(COMPLETE, 1, 0);
        places.recordAnswer(at(0), false, at(14_999));
        places.leave(first.get(0), at(14_999));
        assertThat(placed(completes)).hasSize(1);
    }

    @Test
    void aNodeThatAnswersOnlyLaterSendsIsNotBusy() {
        places.recordAnswer(at(20), false, at(30));
        assertThat(places.isBusy(at(10), at(10))).isFalse();
        assertThat(places.isBusy(at(10), at(25))).isTrue();
        places.recordAnswer(at(20), true, at(30));
        assertThat(places.isBusy(at(10), at(10))).isTrue();
    }

    private List<Place> enter(Call call, int count, int now) {
        List<Place> entered = Stream.generate(() -> new Place(call, at(now), Duration.ofSeconds(3), at(now + 15_000)))
                .limit(count)
                .toList();
        entered.forEach(place -> places.enter(place, at(now)));
        return entered;
    }

    private static List<Place> placed(List<Place> all) {
        return all.stream()
                .filter(place -> place.verdict.getNow(null) == Verdict.PLACED)
                .toList();
    }

    private static Deadline at(long ms) {
        return new Deadline(ms * 1_000_000);
    }
}
