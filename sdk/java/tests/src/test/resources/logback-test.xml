<configuration>
  <appender name="console" class="ch.qos.logback.core.ConsoleAppender">
    <filter class="ch.qos.logback.classic.filter.ThresholdFilter">
      <level>${LOG:-off}</level>
    </filter>
    <encoder>
      <pattern>%level %logger{0}: %message%n%exception{3}</pattern>
    </encoder>
  </appender>
  <!-- Tests read these messages. -->
  <logger name="holdfast" level="debug"/>
  <!-- The tests cause failures on purpose. LOG=warn shows them. -->
  <root level="${LOG:-off}">
    <appender-ref ref="console"/>
  </root>
</configuration>
