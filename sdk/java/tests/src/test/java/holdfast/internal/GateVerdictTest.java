package holdfast.internal;

import static org.assertj.core.api.Assertions.assertThat;

import holdfast.internal.GateVerdict.Facts;
import holdfast.internal.GateVerdict.Finding;
import holdfast.internal.GateVerdict.Inquiry;
import holdfast.internal.GateVerdict.PeekAnswer;
import holdfast.internal.GateVerdict.Step;
import holdfast.support.Vectors;
import java.util.List;
import org.junit.jupiter.api.Test;

class GateVerdictTest {
    @Test
    void theStepsAreThoseOfTheVectors() throws Exception {
        Vectors.each("gate", "cases", each -> {
            var facts = new Facts(
                    each.get("is_overload").bool(),
                    each.get("is_heard").bool(),
                    each.get("answer").orNull(answer -> answer.constant(PeekAnswer.class)),
                    each.get("addresses").integer(),
                    each.get("inquiries").list(GateVerdictTest::inquiry),
                    each.get("has_waited").bool());
            assertThat(GateVerdict.decide(facts)).isEqualTo(each.get("step").constant(Step.class));
        });
    }

    private static Inquiry inquiry(Json pair) {
        List<Json> parts = pair.list(part -> part);
        return new Inquiry(parts.get(0).constant(Finding.class), parts.get(1).constant(PeekAnswer.class));
    }
}
